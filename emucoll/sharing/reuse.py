"""Keeps the results of sites during a simulation, and hands them to ranks with equal inputs."""

import builtins
import math
import sys
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from statistics import median_low
from time import thread_time
from types import FrameType
from typing import Any, ClassVar, NamedTuple

from emucoll.guard import Guard
from emucoll.imports.copies import UsersModules, present_turn
from emucoll.sharing import rewriting
from emucoll.sharing.definitions import Program
from emucoll.sharing.effects import (
    COLLECTIONS,
    LARGE,
    MISSING,
    Constant,
    Inputs,
    Namespace,
    is_users_class,
    is_users_function,
)
from emucoll.sharing.portable import is_closed
from emucoll.sharing.reads import reads_of_site
from emucoll.sharing.shapes import Description
from emucoll.sharing.sites import Site
from emucoll.sharing.sources import NotShareable, Source
from emucoll.sharing.uses import prove_unchanged
from emucoll.source_files import parse_source

USERS_MODULES: dict[str, UsersModules] = {}
"""For each module with code for ranks that the user has named, all that belong to it."""
SLOW_S = 1e-4
"""The time from which a site is worth sharing. Finding a result takes a third of it or more."""
_TRIES = 64
"""A site is switched off if it is quick for so many evaluations."""
_MAX_REFUSALS, _PAYING_TRIES = 8, 4096
_MAX_WASTED_S, _MAX_WASTED_SHARE = 0.2, 0.01
"""What the keys of a site may cost beyond what they save, and as a share of its evaluations."""
_MEASUREMENTS, _MAX_MEASUREMENTS, _MIN_MEASURED_S, _ENOUGH_MEASURED_S = 5, 25, 0.1, 3.0
"""A result is timed so often, and until its site has samples for a profile, unless it is slow."""
_MIN_PARTS, _PARTS_PER_S = 1000, 2e6
"""The size of a key that is worth making, by the time of the site."""
_MAX_BYTES, _MAX_SHARE_OF_MEMORY = 2**29, 1 / 8
_OBJECTS_PER_S, _BYTES_PER_OBJECT = 50_000, 100
"""A first result is kept if it is so small for its time that this costs a few percent."""
_LARGE_BYTES = 2**16
"""From this size, a result is worth sharing however quickly it is made."""
_ENTRY_BYTES, _CONSTANT_BYTES = 1000, 200
_NO_INPUTS = Inputs({}, 0)
_DOUBTS = NotShareable, AttributeError, LookupError, RecursionError, TypeError, ValueError
"""An object that cannot be inspected must not fail its rank."""


class Reuse(NamedTuple):
    """What a rank has been spared."""

    site: Site
    frame: FrameType
    seconds: float
    size_bytes: int


class _Key:
    """The inputs of an evaluation, which are hashed only once."""

    __slots__ = ("_hash", "_tokens")

    def __init__(self, tokens: tuple[object, ...]) -> None:
        self._tokens, self._hash = tokens, hash(tokens)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return type(other) is _Key and self._tokens == other._tokens


@dataclass(eq=False)
class _Entry:
    """What is known about the evaluations with one key."""

    key: _Key
    results: list[object] | None = None
    """None as long as nothing suggests that another rank needs them."""
    classes: set[type] = field(default_factory=set)
    is_portable: bool = True
    """Whether a rank with its own copies of these classes could not tell the difference."""
    constants: list[int] = field(default_factory=list)
    """The ids of their large parts."""
    times_s: list[float] = field(default_factory=list)
    seconds: float = 0.0
    result_bytes: int = 0
    size_bytes: int = 0


@dataclass
class _Evaluation:
    """One that is under way. Without a key, it only shows whether its site is slow."""

    key: _Key | None = None
    inputs: Inputs = field(default_factory=lambda: _NO_INPUTS)
    earlier_outputs: list[object] = field(default_factory=list)
    began_s: float = 0.0


class _Record:
    """What has happened at a site."""

    def __init__(self, number: int) -> None:
        self.number, self.site = number, rewriting.SITES[number]
        self.count = self.refusals = 0
        self.total_s = 0.0
        """The time that all its evaluations would take, including the shared ones."""
        self.longest_s = self.measured_s = self.saved_s = self.wasted_s = 0.0
        self.saves_memory = False
        self.running: dict[int, _Evaluation] = {}
        """By the id of their frame. One that has raised an error stays here."""
        self.proven: dict[Hashable, bool] = {}
        """The signatures of the results that nothing changes, each with whether it is portable."""


class Sharing:
    """The shared results of a job."""

    current: ClassVar[Sharing | None] = None

    def __init__(
        self, slow_s: float = SLOW_S, on_reuse: Callable[[Reuse], None] = lambda _: None
    ) -> None:
        """If `slow_s` is 0, everything is shared as early as possible, and if infinite, nothing."""
        self._slow_s, self._on_reuse = slow_s, on_reuse
        self.on_time: Callable[[float], object] = lambda seconds: None
        """Gets the CPU time that the running rank would have needed more, or less, by itself."""
        self.saved_s: dict[Site, float] = defaultdict(float)
        """The CPU time that each site has saved all ranks."""
        self.refused: dict[Site, str] = {}
        """The latest reason against each site."""
        self._records: dict[int, _Record] = {}
        self._entries: OrderedDict[_Key | None, _Entry] = OrderedDict()
        self._constants: dict[int, Constant] = {}
        self._programs: dict[Source, Program] = {}
        self._size_bytes = 0
        self._spared_s = 0.0
        """How far this thread's CPU clock is behind that of a run in which nothing is shared."""
        self._found: dict[int, Any] = {}
        """What each frame is about to take, by its id. A formation may start real threads."""
        self._replaced: object = None
        """The latest result that has given way to an equal one."""
        self._is_running = False

    @classmethod
    @contextmanager
    def job(cls) -> Iterator[Sharing]:
        """Share among the ranks of one job, whose code must have been loaded."""
        with (sharing := cls.current or cls()).chosen():
            if sharing._is_running:  # such as the dry run that a simulation needs
                yield sharing
                return
            names = rewriting.FIND, rewriting.TAKE, rewriting.KEEP, rewriting.KEEP_VARIABLES
            methods = sharing._find, sharing._take, sharing._keep, sharing._keep_variables
            vars(builtins).update(zip(names, methods, strict=True))
            sharing._note_imports()
            sharing._records, sharing._size_bytes, sharing._is_running = {}, 0, True
            rewriting.switch_all(sharing._slow_s < math.inf)
            try:
                with rewriting.rewriting_imports():
                    yield sharing
            finally:
                rewriting.switch_all(False)
                sharing._is_running = False
                sharing._entries.clear()
                sharing._constants.clear()

    @contextmanager
    def chosen(self) -> Iterator[None]:
        """Let the jobs within the block use this object."""
        outer, Sharing.current = Sharing.current, self
        try:
            yield
        finally:
            Sharing.current = outer

    def running_sites(self) -> list[Site]:
        """Return the sites whose evaluation has begun, and has not ended with a result."""
        return [each.site for each in self._records.values() if each.running]

    def _note_imports(self) -> None:
        """Ranks share the modules for which it is proven that nothing changes what they hold."""
        shared = (each for each in USERS_MODULES.values() if each.copied_because is None)
        names = {name for modules in shared for name in modules.specs if present_turn() is None}
        modules = (sys.modules[name] for name in names & sys.modules.keys())
        values = [value for module in modules for value in vars(module).values()]
        for value in values:
            if type(value) in COLLECTIONS and len(value) > LARGE:
                with suppress(*_DOUBTS):
                    Description([value], _NO_INPUTS, {}, math.inf)
                    self._constants[id(value)] = Constant(value, object(), set())
        for value in values:
            if is_users_function(value) or (type(value) is type and is_users_class(value)):
                with suppress(OverflowError, *_DOUBTS):
                    (proof := Inputs(self._constants, _MIN_PARTS)).add(value)
                    if not proof.reads_packages:
                        self._constants[id(value)] = Constant(value, object(), set(), proof)

    # -- what the sites call

    def _find(self, number: int) -> bool:
        """Return whether there is a result to take. Otherwise the site is evaluated."""
        frame, began_s = sys._getframe(1), thread_time()
        record = self._records.get(number) or self._records.setdefault(number, _Record(number))
        record.running.pop(id(frame), None)
        evaluation: _Evaluation | None = _Evaluation()
        if not record.count or record.longest_s >= self._slow_s:
            evaluation = self._begin_with_key(record, frame)
        entry = None if evaluation is None else self._entries.get(evaluation.key)
        is_found = entry is not None and self._is_measured(record, entry)
        if entry is not None and is_found:
            self._reuse(record, entry, frame)
        elif evaluation is not None:
            record.running[id(frame)] = evaluation
        now_s = self._end_own_work(record, began_s)
        if evaluation is not None:
            evaluation.began_s = now_s
        return is_found

    def _take(self) -> Any:
        return self._found.pop(id(sys._getframe(1)))

    def _keep(self, number: int, value: object) -> object:
        """Return the value of an evaluation, or the equal one that the other ranks get."""
        results = self._end_evaluation(self._records[number], sys._getframe(1), [value])
        return value if results is None else results[0]

    def _keep_variables(self, number: int) -> bool:
        """Return whether there are equal values to take for the variables of some statements."""
        results = self._end_evaluation(self._records[number], frame := sys._getframe(1), None)
        if results is not None:
            self._found[id(frame)] = results
        return results is not None

    # -- before an evaluation

    def _begin_with_key(self, record: _Record, frame: FrameType) -> _Evaluation | None:
        site, namespace = record.site, _namespace_of(frame)
        inputs = Inputs(self._constants, _MIN_PARTS + _PARTS_PER_S * record.longest_s)
        try:
            inputs.read(reads_of_site(site), namespace)
            if site.received is not None:
                inputs.add(namespace.get(rewriting.received_variable(record.number)))
            key = _Key((record.number, *inputs.key))
            entry = self._entries.get(key)
            if entry is not None and not (entry.is_portable or entry.classes <= inputs.classes):
                raise NotShareable("each rank has its own classes")
        except OverflowError:
            return _Evaluation()
        except _DOUBTS as reason:
            self._refuse(record, reason)
            return None
        return _Evaluation(key, inputs, _outputs_in(namespace, site))

    def _is_measured(self, record: _Record, entry: _Entry) -> bool:
        if entry.results is None or not self._slow_s:
            return entry.results is not None
        is_steady = len(entry.times_s) >= _MEASUREMENTS and record.measured_s > _MIN_MEASURED_S
        return is_steady or record.measured_s > _ENOUGH_MEASURED_S

    def _reuse(self, record: _Record, entry: _Entry, frame: FrameType) -> None:
        assert entry.results is not None
        self._entries.move_to_end(entry.key)
        has_variables = record.site.kind == "statements"
        self._found[id(frame)] = entry.results if has_variables else entry.results[0]
        record.count, record.total_s = record.count + 1, record.total_s + entry.seconds
        record.saved_s += entry.seconds
        self.saved_s[record.site] += entry.seconds
        self._spared_s += entry.seconds
        self.on_time(entry.seconds)
        self._on_reuse(Reuse(record.site, frame, entry.seconds, entry.result_bytes))

    # -- after an evaluation

    def _end_evaluation(
        self, record: _Record, frame: FrameType, results: list[object] | None
    ) -> list[object] | None:
        """Return the results that ranks share, if this rank is to go on with those."""
        ended_s, evaluation = thread_time(), record.running.pop(id(frame), None)
        if evaluation is None:
            return None
        seconds, shared = ended_s + self._spared_s - evaluation.began_s, None
        record.count, record.total_s = record.count + 1, record.total_s + seconds
        record.longest_s = max(record.longest_s, seconds)
        key = evaluation.key
        if key is not None and (seconds >= self._slow_s or key in self._entries):
            try:
                entry = self._note_evaluation(record, evaluation, key, seconds)
                if entry.results is None and (max_objects := _worth_describing(record, entry)):
                    if results is None:
                        results = _new_outputs(record.site, frame, evaluation.earlier_outputs)
                    self._keep_results(record, entry, evaluation.inputs, results, max_objects)
                shared = entry.results
            except OverflowError:
                pass
            except _DOUBTS as reason:
                self._refuse(record, reason)
        # Freeing a large object takes time, which must not count as the rank's.
        self._replaced = results if shared is not results and shared is not None else None
        del evaluation
        self._end_own_work(record, ended_s)
        return shared

    def _note_evaluation(
        self, record: _Record, evaluation: _Evaluation, key: _Key, seconds: float
    ) -> _Entry:
        entry = self._entries.setdefault(key, _Entry(key))
        if not entry.times_s:
            self._grow(entry, _ENTRY_BYTES + evaluation.inputs.size_bytes)
        entry.times_s.append(seconds)
        entry.seconds = median_low(entry.times_s[-_MAX_MEASUREMENTS:])
        record.measured_s += seconds
        return entry

    def _keep_results(
        self,
        record: _Record,
        entry: _Entry,
        inputs: Inputs,
        results: list[object],
        max_objects: float,
    ) -> None:
        """Raises NotShareable, and OverflowError if the results are larger than is worth it."""
        if not inputs.are_unchanged():
            raise NotShareable("it changes an object of the rank's own")
        description = Description(results, inputs, self._constants, max_objects)
        if description.size_bytes > _BYTES_PER_OBJECT * max_objects:
            raise OverflowError
        entry.is_portable = self._prove_unchanged(record, description)
        entry.results, entry.classes = results, description.classes
        entry.result_bytes = description.size_bytes
        record.saves_memory |= len(entry.times_s) > 1 and entry.result_bytes > _LARGE_BYTES
        for part in description.large_parts:
            if id(part) not in self._constants:
                self._constants[id(part)] = Constant(part, object(), entry.classes)
                entry.constants.append(id(part))
        self._grow(entry, entry.result_bytes + _CONSTANT_BYTES * len(entry.constants))

    def _prove_unchanged(self, record: _Record, description: Description) -> bool:
        """Return whether the results are portable. Raises NotShareable."""
        if not any(description.shapes):
            return not description.classes
        if (signature := tuple(description.signature)) not in record.proven:
            program = self._program_of(record.site.source)
            sees_classes = prove_unchanged(program, record.site, description.shapes)
            are_closed = all(is_closed(cls, program) for cls in description.classes)
            record.proven[signature] = are_closed and not sees_classes
        return record.proven[signature]

    def _grow(self, entry: _Entry, size_bytes: int) -> None:
        """Count memory for an entry, and drop those that were used least recently."""
        entry.size_bytes += size_bytes
        self._size_bytes += size_bytes
        self._entries.move_to_end(entry.key)
        limit_bytes = math.inf if Guard.current is None else Guard.current.max_bytes
        while self._size_bytes - entry.size_bytes > min(
            _MAX_BYTES, _MAX_SHARE_OF_MEMORY * limit_bytes
        ):
            _, dropped = self._entries.popitem(last=False)
            self._size_bytes -= dropped.size_bytes
            for identity in dropped.constants:
                del self._constants[identity]

    def _program_of(self, source: Source) -> Program:
        """Return all modules of the code that imports a file, also those not yet imported."""
        if source not in self._programs:
            users = (each.files for each in USERS_MODULES.values())
            files = {
                name: file
                for each in users
                if source.file in each.values()
                for name, file in each.items()
            }
            sources = {
                name: source if file == source.file else _source_of(file)
                for name, file in files.items()
            }
            if not sources:
                raise NotShareable("its module is imported by a computed name")
            self._programs[source] = Program(sources)
        return self._programs[source]

    # -- the costs of sharing

    def _refuse(self, record: _Record, reason: Exception) -> None:
        record.refusals += 1
        self.refused[record.site] = str(reason)

    def _end_own_work(self, record: _Record, began_s: float) -> float:
        """Switch a site off if it is of no use. Return the time on a clock that has run as if
        nothing were shared.
        """
        is_quick = record.count >= _TRIES and record.total_s < record.count * self._slow_s
        allowed_s = _MAX_WASTED_S + _MAX_WASTED_SHARE * record.total_s + record.saved_s
        # A result that has begun to be reused has yet to pay for its description.
        patience = _PAYING_TRIES if record.saved_s else _MAX_REFUSALS
        is_wasteful = record.count >= patience and record.wasted_s > allowed_s
        is_refused = max(record.refusals, len(record.running)) > _MAX_REFUSALS
        if is_refused or ((is_quick or is_wasteful) and not record.saves_memory):
            setattr(builtins, rewriting.switch_of(record.number), False)
            record.running.clear()
        now_s = thread_time()
        record.wasted_s += now_s - began_s
        self._spared_s -= now_s - began_s
        self.on_time(began_s - now_s)
        return now_s + self._spared_s


def _worth_describing(record: _Record, entry: _Entry) -> float:
    """Return how many objects of a result are worth looking at. That takes as long as making them,
    and perhaps no other rank needs them.
    """
    if len(entry.times_s) > 1 or record.saved_s:
        return math.inf
    return _OBJECTS_PER_S * entry.seconds if record.count == 1 else 0


def _namespace_of(frame: FrameType) -> Namespace:
    if frame.f_code.co_name == "<module>":
        return Namespace({}, frame.f_globals)
    return Namespace(dict(frame.f_locals), frame.f_globals)


def _outputs_in(namespace: Namespace, site: Site) -> list[object]:
    names = site.outputs if site.kind == "statements" else ()
    return [namespace.get(name.id) for name in names]


def _new_outputs(site: Site, frame: FrameType, earlier: list[object]) -> list[object]:
    """Return the values that some statements have assigned. Raises NotShareable."""
    outputs, inputs = _outputs_in(_namespace_of(frame), site), {name.id for name in site.inputs}
    for name, now, before in zip(site.outputs, outputs, earlier, strict=True):
        if now is MISSING or (now is before and name.id not in inputs):
            raise NotShareable(f"{name.id} may not have been assigned")
    return outputs


def _source_of(file: str) -> Source:
    if (tree := parse_source(file)) is None:
        raise NotShareable(f"{file} cannot be parsed")
    return Source(file, tree)
