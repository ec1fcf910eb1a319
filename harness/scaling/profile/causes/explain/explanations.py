"""Says why a line of the user's code takes its time, and what would help."""

from emucoll.formation.lookup import PROVIDE_ADDRESSES
from emucoll.harness.formatting import format_size
from emucoll.harness.results.analysis.curves import ONE
from emucoll.harness.runtime.ranks.state import DOWNTIME, START_SKEW
from emucoll.harness.scaling.estimate.breakdown import Impact
from emucoll.harness.scaling.estimate.recording.calls import (
    CONNECT_PEERS,
    EXCHANGE,
    FORM,
    LOOK_UP,
    OWN_LOOKUP,
    SLEEP,
    Site,
)
from emucoll.harness.scaling.estimate.recording.users_lines import location_of
from emucoll.harness.scaling.profile.known_bottlenecks import (
    LATE_START,
    SUPERLINEAR_TRAFFIC,
    Bottleneck,
)

_LOCKING_OPERATIONS = ("compare_set", "add", "queue_pop", "lock")
_READING_OPERATIONS = ("get", "wait", "check")
_CHAIN_REMEDY = (
    "Let each rank compute what it needs by itself, or pass the values along a tree, whose depth "
    "is only log n."
)
_POLLING_REMEDY = (
    "Wait instead of polling. With a store, count the ranks with add, let the last one set a key, "
    "and let the others wait for that key."
)
_TREE_REMEDY = (
    "Pass the blocks along a tree or by recursive doubling, so that all ranks share the work."
)
_RACE = Bottleneck(
    "The ranks race for one key, and all but the winner have to try again.",
    "Use add or append, which never fail, or give each rank a key of its own.",
)
_WORK_OF_EMUCOLL = {
    FORM: Bottleneck(
        "This is the work of emucoll's formation, which your code uses or inherits from.",
        "No change to your own lines would save this time.",
    ),
    LOOK_UP: Bottleneck(
        "Before the AllGather, each rank asks the store for the addresses of its peers, and the "
        "store serves one request after another.",
        PROVIDE_ADDRESSES,
    ),
    OWN_LOOKUP: Bottleneck(
        "Before the AllGather, emucoll's formation finds the addresses of each rank's peers.",
        "Let each host exchange blocks with fewer other hosts.",
    ),
    CONNECT_PEERS: Bottleneck(
        "Before the AllGather, each rank connects to each of its peers.",
        "Let each rank exchange blocks with fewer peers.",
    ),
}


def _at(site: Site) -> str:
    return f"at {location_of(site.line)}"


def explain_serial(impact: Impact) -> Bottleneck | None:
    """Return the explanation of time that the ranks spend one after another, if they do."""
    if (site := impact.chain_site) is None:
        return None
    if impact.cause.site.operation == EXCHANGE:
        cause = f"The ranks form a chain, in which each waits {_at(site)} for the one before it."
        return Bottleneck(cause, _TREE_REMEDY)
    is_lock = site.operation in _LOCKING_OPERATIONS and not impact.is_in_groups
    is_work = impact.seen.kind != "latency"  # otherwise the handovers themselves take the time
    if is_work and is_lock:
        return Bottleneck(
            f"A rank does this while it holds the lock that the others wait for {_at(site)}, so "
            "the ranks do it one after another.",
            "Do this work before taking the lock or after releasing it, or do without the lock.",
        )
    if is_work:
        who = "Groups of ranks" if impact.is_in_groups else "The ranks"
        return Bottleneck(
            f"{who} do this one after another, because each waits {_at(site)} until the one "
            "before it is done.",
            f"Do this work outside the chain, or break the chain. {_CHAIN_REMEDY}",
        )
    if is_lock:
        return Bottleneck(
            "The ranks take a lock one after another, and each handover costs round trips.",
            "Do without the lock. For example, add gives each rank a number of its own at once.",
        )
    return Bottleneck(
        "The ranks form a chain. Each waits here for the one before it, so their round trips add "
        "up.",
        _CHAIN_REMEDY,
    )


def _others_wait(impact: Impact) -> str:
    site = impact.seen.waiting_site
    return "the job waits for it" if site is None else f"the others wait for it {_at(site)}"


def explain_sleep(impact: Impact, who: str | None) -> Bottleneck:
    """`who` is the one rank that sleeps, if the others do not."""
    operation = impact.cause.site.operation
    if operation == START_SKEW:
        return LATE_START
    if operation == DOWNTIME:
        return Bottleneck(
            "The job waits for the process that --inject has stopped.",
            "Let a spare take its place, or go on without it.",
        )
    if impact.seen.is_polling:
        is_chain = impact.chain_site is not None
        cause = "A rank that polls notices a change only when this pause ends"
        cause += ", and the ranks wait for each other in a chain." if is_chain else "."
        return Bottleneck(cause, "Wait for the event instead of polling, or shorten the pause.")
    if (serial := explain_serial(impact)) is not None:
        return serial
    if operation != SLEEP:
        return Bottleneck(
            "This call waits until its timeout expires.",
            "Make sure that what it waits for arrives, or do not wait for it.",
        )
    grows = impact.order > ONE
    if grows and impact.seen.repeats > 4 * impact.seen.ranks:
        cause = f"{'Each rank' if who is None else who.capitalize()} sleeps here more often in a "
        cause += f"larger job, one sleep after another, and {_others_wait(impact)}."
        remedy = "Sleep less often, or let the sleeps overlap, which a loop or a lock prevents."
        return Bottleneck(cause, remedy)
    if who is not None:
        longer = ", for longer in a larger job," if grows else ","
        return Bottleneck(
            f"Only {who} sleeps here{longer} and {_others_wait(impact)}.",
            "Remove the sleep, or let the other ranks go on without waiting for it.",
        )
    if grows:
        return Bottleneck(
            "A rank sleeps here for longer in a larger job, and the job waits for the rank that "
            "sleeps longest.",
            "Limit the total time of the sleep, or wait for the event that it stands for.",
        )
    return Bottleneck(
        "The ranks sleep here for a time that does not depend on the size of the job.",
        "Shorten the sleep, or wait for the event that it stands for.",
    )


def explain_computation(impact: Impact, who: str | None, is_serial: bool) -> Bottleneck:
    """`who` is the one rank that computes, if the others do not. The path also passes through many
    ranks that compute at the same time, as in a ring, so `is_serial` has to tell a real chain.
    """
    if is_serial and (serial := explain_serial(impact)) is not None:
        return serial
    power = impact.order.power
    longer = ", for longer in a larger job" if power > 0 else ""
    cause = f"Each rank that comes to this line computes there{longer}."
    if who is not None:
        cause = f"{who.capitalize()} alone computes here{longer}, and {_others_wait(impact)}."
    if power >= 1.5:
        remedy = (
            "Look for work on all pairs of ranks, or for a loop that copies or searches all the "
            "data again in each iteration. Use a single pass, a set or a dictionary, and work only "
            "on what is new."
        )
    elif power > 0 and who is None:
        remedy = "Let each rank compute only its own part."
    elif power > 0:
        remedy = "Divide this work among the ranks, or do less of it for each rank."
    else:
        remedy = "Make this code faster, or keep its result from one start to the next."
    return Bottleneck(cause, remedy)


def explain_traffic(
    impact: Impact, resource: str, is_superlinear: bool, server: str | None
) -> Bottleneck:
    """`resource` is the count that takes the time, and `server` the process that it keeps busy."""
    site, polls = impact.cause.site, impact.seen.is_polling
    if site.operation in _WORK_OF_EMUCOLL:
        return _WORK_OF_EMUCOLL[site.operation]
    is_race = site.operation == "compare_set" and (polls or is_superlinear)
    if polls or is_race:
        cause = "The ranks poll: they repeat this call until another rank has done something."
        remedy = _POLLING_REMEDY
        if is_race:
            cause, remedy = _RACE.cause, _RACE.fix
        elif impact.chain_site is not None:
            cause = "The ranks form a chain, in which each polls until the one before it is done."
            remedy = f"Wait for the key instead of polling it. {_CHAIN_REMEDY}"
        if server is not None:
            cause += (
                f" These calls keep {server} busy, so that all other requests queue behind them."
            )
        return Bottleneck(cause, remedy)
    if (serial := explain_serial(impact)) is not None:
        return serial
    if server is None:
        what = "moves more bytes" if resource == "bytes" else "makes more round trips"
        if impact.order > ONE:
            return Bottleneck(
                f"A rank {what} here in a larger job, one after another.",
                "Send less, send several items in one message, or divide the work among the ranks.",
            )
        return Bottleneck(
            "A rank waits for the network here, for a time that does not depend on the size of the "
            "job.",
            "Send fewer or smaller messages.",
        )
    return _explain_busy_server(site, resource, is_superlinear, server)


def _explain_busy_server(
    site: Site, resource: str, is_superlinear: bool, server: str
) -> Bottleneck:
    saturated = f"These {resource} keep {server} busy, since it serves them one after another."
    if resource == "bytes":
        saturated = f"These bytes keep {server} busy, since it can move only so many in a second."
    if is_superlinear:
        cause, remedy = SUPERLINEAR_TRAFFIC[resource]
        if site.operation == EXCHANGE:
            cause, remedy = "The messages become longer as the job grows.", _TREE_REMEDY
        elif resource == "bytes" and site.operation in ("wait", "check"):
            cause = "Each of these requests names more keys as the job grows."
            remedy = "Count the ranks with add, and wait for a single key that the last one sets."
        elif resource == "requests" and site.operation not in _READING_OPERATIONS:
            remedy = "Put several items into one request, such as multi_set, or send fewer."
        return Bottleneck(f"{cause} {saturated}", remedy)
    if site.operation == EXCHANGE:
        return Bottleneck(saturated, _TREE_REMEDY)
    if resource == "connections":
        remedy = "Let fewer ranks connect, such as one of each host, and pass the answers on."
    elif resource == "bytes":
        remedy = "Send less, or let fewer ranks fetch the data and pass it on."
    else:
        remedy = "Send fewer requests, or let fewer ranks send them, such as one of each host."
    return Bottleneck(saturated, remedy)


def explain_stop(impact: Impact) -> Bottleneck:
    """Return the explanation of a line at which a run had to be stopped."""
    cause = (
        "A run was stopped here, because it took far longer than the smaller ones predict. This "
        "may even be an endless loop."
    )
    if impact.seen.is_polling:
        return Bottleneck(f"{cause} The ranks poll here.", _POLLING_REMEDY)
    return Bottleneck(
        cause,
        "Look for a condition on the size that leads here, and for a loop whose end a large job "
        "never reaches.",
    )


LONG_REQUEST = Bottleneck(
    "PyTorch's store reads a request in pieces of 4 KiB, and parses it from its beginning after "
    "each piece. Its time therefore grows with the square of the request's length.",
    "Divide the keys among requests of about a hundred keys each.",
)
STORE_CONNECTIONS = Bottleneck(
    "Each rank connects to the store before your program begins, and the store accepts one "
    "connection after another.",
    "No change to your program would save this time. It would take a faster store.",
)
BACKLOG = Bottleneck(
    "So many ranks connect at once that the server's accept queue overflows. The kernel then tries "
    "again only after a second or more.",
    "Give the server a larger backlog (asyncio's default is 100), and raise net.core.somaxconn.",
)


def explain_memory(host_bytes: float | None, limit_bytes: float, who: str | None) -> Bottleneck:
    """`host_bytes` is what the ranks of one host need together, if a fit supports a figure."""
    subject = "Each rank" if who is None else who.capitalize()
    cause = f"{subject} allocates the memory at this line."
    if host_bytes is not None:
        outcome = "which does not fit into" if host_bytes > limit_bytes else "out of"
        cause += (
            f" One host needs {format_size(host_bytes)} for that, {outcome} its "
            f"{format_size(limit_bytes)} (limits.host_memory)."
        )
    return Bottleneck(
        cause, "Keep only the part that the rank needs, or compute entries on demand."
    )
