"""A simulation that knows why each event happens, and that can make any one cost larger or smaller.

Every event carries a trail: the steps that led to it, back to time 0. Whatever the event schedules
continues that trail. The trail of the last rank's end is therefore the critical path, through
whatever ended each wait, and no cause has to be inferred afterwards.

Nothing here is used in an ordinary simulation, which stays as fast as it is.
"""
