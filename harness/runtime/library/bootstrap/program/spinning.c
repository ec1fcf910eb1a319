/* How time passes while a fiber tries its sockets in a loop.
 *
 * NCCL waits by spinning over non-blocking calls, and a patch that adds a deadline reads the clock
 * in that loop, or counts its sleeps. Following each round of each rank would take far too long, so
 * a loop is followed only as closely as it can notice. It is never told that nothing has come while
 * a peer could still send something earlier, so a deadline never expires too soon. */
#include "program.h"

enum { MAX_IDLE_CALLS = 64, ROUNDS_OF_ALL_RANKS = 1 << 28 };
/* A step of the clock is this fraction of the wait so far, so an hour takes about 220 steps. */
enum { STEPS_PER_WAIT = 16 };
/* A fiber that has waited for so long hangs. */
#define LONGEST_WAIT (7200 * SECOND)
/* A loop that sleeps for less only yields. */
#define SHORTEST_SLEEP 10000

bool has_unfollowed_loop;

/* Returns whether the caller has now tried all that it waits for. */
static bool ends_round(const void *what, nanos due) {
  if (!self->first_idle) {
    self->first_idle = what;
    self->due = due;
    self->idle_calls = 0;
    self->slept_in_round = 0;
    return false;
  }
  self->due = earlier(self->due, due);
  if (self->first_idle != what && ++self->idle_calls < MAX_IDLE_CALLS) return false;
  self->first_idle = NULL;
  return true;
}

/* Returns false if the loop cannot notice how long it waits, or has been followed long enough. */
static bool follow_loop(void) {
  nanos waited = self->now - self->last_success_at;
  if (waited > LONGEST_WAIT) return false;
  nanos step_end = self->now + later(MILLISECOND, waited / STEPS_PER_WAIT);
  if (self->has_read_clock) {
    self->has_read_clock = false;
    has_unfollowed_loop |= self->has_spun_without_clock;
    if (self->due <= step_end)
      self->now = later(self->now, self->due);
    else if (!wait_until(step_end))
      progress++;
    return true;
  }
  nanos slept = self->slept_in_round;
  if (slept < MILLISECOND || (self->idle_rounds += 2) > ROUNDS_OF_ALL_RANKS / settings.nranks) {
    has_unfollowed_loop |= slept >= SHORTEST_SLEEP;
    return false;
  }
  /* The loop may count its sleeps, so it makes all of them. Once the events are a step ahead of it,
   * those sleeps need none. */
  if (self->now >= event_time && !wait_for_event_time(earlier(self->due, step_end))) progress++;
  return true;
}

void note_idle_call(const void *what, nanos due) {
  if (!ends_round(what, due)) return;
  if (RARELY(self->has_read_clock || self->slept_in_round) && follow_loop()) return;
  self->has_spun_without_clock = true;
  if (RARELY(self->due != NEVER))
    self->now = later(self->now, self->due);
  else if (RARELY(self->extra_tries > 0))
    self->extra_tries--;
  else
    suspend(WAITING);
}
