"""What `emucoll run --barriers` has found out about the order of a job."""

import msgspec

from emucoll.harness.formatting import pluralize


class EarlyReturn(msgspec.Struct, frozen=True, kw_only=True):
    """A call from which a rank can return before another one has entered it."""

    location: str
    """The line that makes the call."""
    nth: int
    """Which of the rank's calls of that function it is, from 1."""
    rank: int
    missing_rank: int
    """The rank that it has not waited for."""


class FunctionOrder(msgspec.Struct, frozen=True, kw_only=True):
    """How the calls of one function hold the ranks. A call is a barrier if no rank can return from
    it before every rank has entered it.
    """

    function: str
    location: str
    """The line that defines it."""
    strings_hash: int = 0
    """A hash of the strings in its code, such as keys, by which it is known under another name."""
    barriers: int
    """How many of a rank's calls are barriers."""
    early_return: EarlyReturn | None = None
    """The first call that is none."""
    has_partial_wait: bool = False
    """Whether a rank waits in a call that is no barrier."""
    is_innermost: bool = False
    """Whether it has barriers, and none of them is due to a function that it calls."""
    is_outermost: bool = False
    """Whether it is the program itself, or a method of the formation that emucoll calls."""
    fetches_data: bool = False
    """Whether it uses values that it has received."""
    uses_files: bool = False
    """Whether it works with files, through which ranks may wait for each other unseen."""


class StrandedRank(msgspec.Struct, frozen=True, kw_only=True):
    """A rank that may still need the store when the rank that serves it has ended it."""

    rank: int
    location: str
    """The line of its last request."""
    owner: int


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """What has waited for what. It follows from the messages and from the store's keys, and not
    from the times.
    """

    functions: list[FunctionOrder]
    has_store_owner: bool = False
    """Whether a rank has opened the store with `is_master=True`."""
    stranded: StrandedRank | None = None

    @property
    def barriers(self) -> int:
        """The number of barriers that a rank passes."""
        return sum(each.barriers for each in self.functions if each.is_innermost)


def describe_early_return(function: str, early: EarlyReturn) -> str:
    """Return a clause about a call that is no barrier."""
    return (
        f"rank {early.rank:,} can leave its call {early.nth:,} of {function} from {early.location} "
        f"before rank {early.missing_rank:,} has entered it"
    )


def describe_stranded(stranded: StrandedRank) -> str:
    """Return a clause about a store that can end too early."""
    return (
        f"rank {stranded.owner:,} serves the store, and can end it before rank {stranded.rank:,} "
        f"has made its request at {stranded.location}"
    )


def describe_order(order: Order) -> list[str]:
    """Return sentences about the barriers, and about the waits that are none."""
    texts = []
    for each in order.functions:
        if each.early_return is not None and (each.barriers or each.has_partial_wait):
            texts.append(f"Here, {describe_early_return(each.function, each.early_return)}.")
        elif each.is_innermost:
            calls = pluralize(each.barriers, "call")
            texts.append(f"{each.function} ({each.location}) is a barrier in its {calls}.")
    if order.stranded is not None:
        texts.append(f"Here, {describe_stranded(order.stranded)}.")
    return texts or ["No function waits for another rank."]
