"""Lookup of formations, schedules, plans and policies: by registered name, or by a dotted path
`package.module:name` to an object of the user's own. Both kinds are treated alike afterwards.

A mistake in a user's object is for the user to correct: a UsageError states what was looked for,
where, and what was found.
"""

import difflib
import importlib
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, redirect_stdout
from dataclasses import replace
from functools import lru_cache, partial
from io import StringIO
from time import thread_time
from types import ModuleType
from typing import Any, NamedTuple, get_args

from emucoll import torch_checkout
from emucoll.collectives import ALL_ALLGATHERS, AnyAllGather, CoroutineAllGather
from emucoll.collectives.schedule import Schedule
from emucoll.errors import ErrorCode, OverLimit, Undecided, UsageError
from emucoll.faulttolerance.views import POLICIES, Policy
from emucoll.formation import FORMATIONS
from emucoll.formation.base import Formation, provides_addresses
from emucoll.guard import guarded
from emucoll.imports.copies import UsersModules, present_turn
from emucoll.own_algorithms import Finder, OwnFormation, register_formation, with_own_copy
from emucoll.parameters import Parameters, bind, split_name
from emucoll.plans import PLANS
from emucoll.plans.local import LocalWork
from emucoll.plans.nccl import MULTIROOT, with_several_roots
from emucoll.plans.releases import registered_name, with_retries_of
from emucoll.plans.steps import Gather, Local, Plan, Step
from emucoll.plans.validation import mistakes
from emucoll.private_files import importing_users_code
from emucoll.programs.modules import FirstImport, first_question
from emucoll.programs.program import Program, is_async_program
from emucoll.sharing.reuse import USERS_MODULES
from emucoll.sharing.rewriting import rewriting_imports
from emucoll.source_files import installed_path, is_own_file, is_users_file, loaded_files
from emucoll.wire.nccl import CheckInLayout


class _Requirements(NamedTuple):
    """The attributes and methods that a loaded object must have."""

    attributes: dict[str, type]
    """The expected type of each attribute, by the attribute's name."""
    methods: tuple[str, ...]


_FORMATION = "formation"
_ALLGATHER = "AllGather"
_PLAN = "plan"
_FRONT = "front"
_POLICY = "policy"
_INVARIANT = "invariant"
_REQUIREMENTS = {
    _FORMATION: _Requirements(
        {
            "server": str,
            "unformed_descriptors": int,
            "formed_descriptors": int,
            "listeners": int,
            "windowable": bool,
            "ranks_per_root": int,
            "check_in": CheckInLayout,
        },
        ("form", "stagger_s"),
    ),
    _ALLGATHER: _Requirements(
        {"name": str, "text": str, "frames": str, "flow": str, "lanes": int},
        ("rounds", "peers", "reach", "exchanges", "traffic"),
    ),
    _PLAN: _Requirements(
        {"name": str, "text": str, "steps": tuple, "listeners": tuple, "p2p": str},
        ("address_book",),
    ),
    _FRONT: _Requirements(
        {"name": str, "text": str, "server": str},
        ("leaders", "start", "requests"),
    ),
    _POLICY: _Requirements({}, ("__call__",)),
    _INVARIANT: _Requirements({}, ("__call__",)),
}
"""The attributes and methods that an object of each kind must have."""
_LONG_IMPORT_S = 0.1
"""Compiling is a small part of a first import that takes longer. It is then not timed again, which
would need the memory of its tables twice.
"""
_USE_SCRIPT = "\nFor a whole torchrun script, use --script FILE instead of --program."


_folder = ""
"""The folder that `look_in` added to the search path; error messages name it."""
_imported_with: dict[str, set[str]] = {}
"""For each module that the user has named, the modules that its import has added."""


def has_imported_users_code() -> bool:
    """Return whether this process has tried to import a module that the user named."""
    return bool(_imported_with)


def named_modules() -> list[str]:
    """Return the modules that the user has named, including one that is about to be imported."""
    return list(_imported_with)


def is_named_by_user(module_name: str) -> bool:
    """Return whether a module is in the same package as one of these, which may be installed."""
    package = module_name.partition(".")[0]
    return any(package == named.partition(".")[0] for named in _imported_with)


def _importing(module_name: str) -> AbstractContextManager[object]:
    """Return the context in which the user's code is first run."""
    _imported_with.setdefault(module_name, set())
    return importing_users_code()


def imported_with(module_names: Iterable[str]) -> set[str]:
    """Return the modules that were first imported while these modules of the user's were loaded."""
    return {name for module in module_names for name in _imported_with.get(module, ())}


def look_in(folder: str, *more_folders: str) -> None:
    """Make the user's own modules in these folders importable, after all that is installed."""
    global _folder
    _folder = folder
    sys.path += [entry for entry in dict.fromkeys((folder, *more_folders)) if entry not in sys.path]


def own_search_path() -> list[str]:
    """Return the folders of `sys.path` that are not Python's or pip's, such as a script's folder
    and those that pytest has added.
    """
    folders = (os.path.abspath(entry) for entry in sys.path if os.path.isdir(entry))
    return [
        folder for folder in folders if is_users_file(folder + os.sep) and "-packages" not in folder
    ]


def look_in_working_folder() -> None:
    """Make the user's own modules in the working folder importable. Raises UsageError if that
    folder was removed.
    """
    try:
        look_in(os.getcwd())
    except FileNotFoundError:
        raise UsageError("the working folder no longer exists. Change to another one.") from None


def is_path(name: str) -> bool:
    """Return whether `name` is a dotted path `package.module:name`, not a registered name or a
    plan file.
    """
    return ":" in name and not split_name(name)[0].endswith(".toml")


def find_formation(name: str) -> Formation:
    """Return the registered formation of this name, or the user's own at a dotted path. Raises
    KeyError for a name that is not registered, and UsageError if the user's cannot be loaded or is
    not a formation.
    """
    if not is_path(name):
        return FORMATIONS[name]
    found: Formation = _load(_FORMATION, name)
    if found.server not in ("root", "store"):
        raise UsageError(
            f"formation {name}: server is {found.server!r}: expected 'root' or 'store'"
        )
    return found


def find_allgather(name: str) -> AnyAllGather:
    """Return the registered AllGather of this name, or the user's own at a dotted path. Raises the
    same errors as `find_formation`.
    """
    if not is_path(name):
        return ALL_ALLGATHERS[name]
    found: AnyAllGather = _load(_ALLGATHER, name)
    if found.flow not in ("lockstep", "cut-through") or found.frames not in ("sized", "bare"):
        raise UsageError(
            f"AllGather {name}: flow is {found.flow!r} and frames is {found.frames!r}: expected "
            "lockstep or cut-through for flow, and sized or bare for frames"
        )
    return found


def find_schedule(name: str) -> Schedule:
    """Return what `find_allgather` does. Raises UsageError if that is no schedule."""
    found = find_allgather(name)
    if isinstance(found, CoroutineAllGather):
        raise UsageError(
            f"AllGather {name} is written as a coroutine, but a Schedule such as ring is needed "
            "here"
        )
    return found


def find_policy(name: str) -> Policy:
    """Return the registered policy of a coordinator, or the user's own at a dotted path. Raises the
    same errors as `find_formation`.
    """
    if not is_path(name):
        return POLICIES[name]
    found: Policy = _load(_POLICY, name)
    return found


@lru_cache
def find_program(path: str) -> Program:
    """Return the user's program at a dotted path. Raises UsageError if it cannot be loaded or is no
    program.
    """
    plain_path, keywords = split_name(path)
    function, modules = _import_program(plain_path)
    with find_parameters("program", path).checking(f"program {plain_path}", keywords):
        return Program.of(path, bind(function, keywords), modules)


def find_parameters(kind: str, name: str) -> Parameters:
    """Return the keywords that a user's "program", "formation" or "AllGather" takes. Raises
    UsageError if it cannot be imported.
    """
    path = split_name(name)[0]
    if kind != "program":
        return Parameters.of(_import_object(kind, path), own_arguments=1)
    function, _ = _import_program(path)
    return Parameters.of(function, own_arguments=2 if is_async_program(function) else 3)


@lru_cache
def _import_program(path: str) -> tuple[Any, UsersModules]:
    # Imported here, since runs without a program need no greenlets.
    from emucoll.programs.emulation import emulate

    module_name, _, attribute = path.partition(":")
    if not module_name or not attribute:
        hint = _USE_SCRIPT if path.endswith(".py") or os.path.isfile(path) else ""
        raise UsageError(
            f"program {path!r}: expected package.module:function, as in mine:main{hint}"
        )
    # Import with the patches in place, so that what the module binds at import is emulated too.
    with _importing(module_name), emulate(path):
        modules = _import_for_ranks("program", path)
    return _find_attribute("program", path, sys.modules[module_name], attribute), modules


def find_invariant(path: str) -> Callable[[dict[int, object]], object]:
    """Return the user's function that checks what the ranks of a program have returned. Raises
    UsageError.
    """
    invariant: Callable[[dict[int, object]], object] = _load(_INVARIANT, path)
    try:
        inspect.signature(invariant).bind({})
    except TypeError, ValueError:
        raise UsageError(
            f"invariant {path}: expected a function with one argument, which gets a dictionary "
            "from each rank to what it has returned"
        ) from None
    if inspect.iscoroutinefunction(invariant):
        raise UsageError(f"invariant {path}: expected a plain function, not an `async def`")
    return invariant


@lru_cache
def find_plan(name: str) -> Plan:
    """Return the registered plan of this name, or the user's own at a dotted path. If `+multiroot`
    follows a registered name, the plan has one root per 128 ranks. A release between two plans gets
    the lower one. Raises the same errors as `find_formation`.
    """
    if is_path(name):
        if name.endswith(MULTIROOT):
            raise UsageError(
                f"plan {name}: {MULTIROOT} works only with emucoll's own plans. Give your plan the "
                "formation nccl-multiroot instead."
            )
        return _with_own_algorithms(name, _checked_plan(name, _load(_PLAN, name)))
    plan = with_retries_of(PLANS[registered_name(name.removesuffix(MULTIROOT)) or name], name)
    return with_several_roots(plan) if name.endswith(MULTIROOT) else plan


def _checked_plan(path: str, plan: Plan) -> Plan:
    """Return the user's plan after checking that its parts have the right types and fit together.
    Raises UsageError if they don't.
    """
    if not isinstance(plan, Plan):
        raise UsageError(f"plan {path}: it is a {type(plan).__name__}: expected an emucoll Plan")
    _check_object(_FORMATION, f"{path}, its formation", plan.formation)
    if plan.front is not None:
        _check_object(_FRONT, f"{path}, its front", plan.front)
    for index, step in enumerate(plan.steps):
        if not isinstance(step, Step):
            kinds = ", ".join(kind.__name__ for kind in get_args(Step))
            raise UsageError(f"plan {path}: step {index} is {step!r}: expected one of {kinds}")
        if isinstance(step, Gather):
            _check_object(_ALLGATHER, f"{path}, in step {index}", step.schedule)
        elif isinstance(step, Local) and not isinstance(step.work, LocalWork):
            raise UsageError(
                f"plan {path}: step {index}: work is {step.work!r}: expected a LocalWork"
            )
    for mistake in mistakes(plan):
        raise UsageError(f"plan {path}: {mistake}")
    return plan


@lru_cache
def _import_object(kind: str, path: str) -> Any:
    module_name, _, attribute = path.partition(":")
    if not module_name or not attribute:
        raise UsageError(f"{kind} {path!r}: expected package.module:name")
    with _importing(module_name):
        if kind in (_FORMATION, _ALLGATHER, _PLAN):
            _import_for_ranks(kind, path)
        return _find_attribute(kind, path, _import_module(kind, path, module_name), attribute)


@lru_cache
def _load(kind: str, name: str) -> Any:
    """Import the object of this name, or make an instance if it is a class, and check that it is of
    this kind. Cached, so that every part of a process gets the same object.
    """
    takes_keywords = kind in (_FORMATION, _ALLGATHER)
    path, keywords = split_name(name) if takes_keywords else (name, {})
    module_name, _, attribute = path.partition(":")
    found = _import_object(kind, path)
    parameters = find_parameters(kind, path) if takes_keywords else Parameters()
    with parameters.checking(f"{kind} {path}", keywords):
        found = _instantiate(kind, name, found, keywords)
    _check_object(kind, path, found)
    if kind == _FORMATION:
        _separate_formation(found, module_name, partial(_find_instance, attribute, keywords))
    if kind == _ALLGATHER and isinstance(found, CoroutineAllGather):
        return _separate_allgather(found, module_name, partial(_find_instance, attribute, keywords))
    return found


def _instantiate(kind: str, name: str, found: Any, keywords: dict[str, object]) -> Any:
    """Return the instance of a class, the AllGather of a function, or else the object itself."""
    attribute = name.partition(":")[2]
    if kind == _ALLGATHER and (inspect.isroutine(found) or isinstance(found, partial)):
        return CoroutineAllGather.of(bind(found, keywords), attribute)
    if isinstance(found, type):
        try:
            with importing_users_code():
                return found(**keywords)
        except Exception as error:
            if keywords:
                raise UsageError(f"{kind} {name}: {describe_failure('__init__', error)}") from error
            raise UsageError(
                f"{kind} {name}: {attribute} is a class that cannot be instantiated without "
                f"arguments ({error}). Name an instance instead."
            ) from error
    return found


def _find_instance(attribute: str, keywords: dict[str, object], module: ModuleType) -> Any:
    found = getattr(module, attribute)
    if isinstance(found, type):
        return found(**keywords)
    return partial(found, **keywords) if keywords else found


def _separate_formation(formation: Formation, module_name: str, find: Finder) -> None:
    """Let each rank run a formation of its own, if the class is the user's."""
    if not type(formation).__module__.startswith("emucoll."):
        own = OwnFormation(USERS_MODULES[module_name], sys.modules[module_name], find)
        register_formation(formation, own)


def _separate_allgather(
    allgather: CoroutineAllGather, module_name: str, find: Finder
) -> CoroutineAllGather:
    """Return an AllGather whose ranks have modules of their own, if they need them."""
    modules = USERS_MODULES[module_name]
    if modules.copied_because is None:
        return allgather

    def find_function(module: ModuleType) -> Any:
        found = find(module)
        return found.function if isinstance(found, CoroutineAllGather) else found

    return replace(allgather, own_copy=with_own_copy(allgather.function, modules, find_function))


def _with_own_algorithms(path: str, plan: Plan) -> Plan:
    """Return the user's plan, with a state of its own for each rank in its algorithms."""
    module_name, _, attribute = path.partition(":")
    find_own_plan = partial(_find_instance, attribute, {})

    def find_schedule(index: int, module: ModuleType) -> Any:
        return find_own_plan(module).steps[index].schedule

    _separate_formation(plan.formation, module_name, lambda module: find_own_plan(module).formation)
    steps = list(plan.steps)
    for index, step in enumerate(steps):
        if isinstance(step, Gather) and isinstance(step.schedule, CoroutineAllGather):
            own = _separate_allgather(step.schedule, module_name, partial(find_schedule, index))
            steps[index] = replace(step, schedule=own)
    return plan if tuple(steps) == plan.steps else replace(plan, steps=tuple(steps))


def users_modules(module_names: Iterable[str], are_copied: bool) -> list[UsersModules]:
    """Return the copied or the shared modules of the code that was loaded from these modules."""
    loaded = filter(None, map(USERS_MODULES.get, dict.fromkeys(module_names)))
    return [modules for modules in loaded if (modules.copied_because is not None) == are_copied]


def _import_for_ranks(kind: str, path: str) -> UsersModules:
    """Import code that ranks run, and decide whether they can share it. Raises UsageError, and
    Undecided if they can neither share it nor have copies.
    """
    module_name = path.partition(":")[0]
    with (first_import := FirstImport(module_name)).watching(), rewriting_imports():
        began_s = thread_time()
        _import_module(kind, path, module_name)
        import_s, imported = thread_time() - began_s, imported_with([module_name])
        modules = UsersModules(module_name, imported)
        has_packages = any(map(installed_path, loaded_files(imported).values()))
        if import_s > _LONG_IMPORT_S and not has_packages:
            modules.import_s = import_s
        modules.copied_because = first_import.first_question or modules.copied_because
        if modules.copied_because is not None:
            _try_copy(kind, path, modules)
            for undo in reversed(first_import.to_undo):
                undo()
    if first_import.threads and kind != "program":
        raise Undecided(
            f"{kind} {path}: its import starts a thread at {min(first_import.threads.values())}, "
            "and emucoll emulates only the threads of a --program\n"
            "Start it only outside of emucoll, or let each rank start an asyncio task instead."
        )
    USERS_MODULES[module_name] = modules
    return modules


def _try_copy(kind: str, path: str, modules: UsersModules) -> None:
    """Raise Undecided if a library refuses a second import, as a registry of names does. No real
    process makes one. Every other failure is left to the ranks.
    """
    if (turn := present_turn()) is not None and turn.modules.root == modules.root:
        return  # the copy that is being tried makes a spec with its own name
    with redirect_stdout(StringIO()), guarded():
        try:
            modules.try_copy()
        except UsageError:  # the module has called emucoll
            raise
        except (Exception, SystemExit) as error:
            raised_in = traceback.extract_tb(error.__traceback__)[-1].filename
            if is_own_file(raised_in) or isinstance(error, OSError | MemoryError):
                return
            raise Undecided(
                f"{kind} {path}: {describe_failure('importing it a second time', error)}\n"
                f"Each rank needs its own copy of your modules because of {modules.copied_because}"
                ", but the ranks share installed packages. Let the module skip that step if it "
                "has been done before."
            ) from error


def forget_loaded() -> None:
    """Make the next lookup of each dotted path read its module again."""
    for cached in (find_program, _import_program, _load, _import_object):
        cached.cache_clear()


def _check_object(kind: str, path: str, found: Any) -> None:
    """Raise UsageError if `found`, which was loaded from `path`, lacks something that its kind
    needs.
    """
    if kind == _ALLGATHER and isinstance(found, CoroutineAllGather):
        return
    attributes, methods = _REQUIREMENTS[kind]
    missing = [name for name in (*attributes, *methods) if not hasattr(found, name)]
    if missing:
        is_formation = kind == _ALLGATHER and hasattr(found, "form")
        hint = ". It is a formation, so name it with --formation." if is_formation else ""
        raise UsageError(
            f"{kind} {path}: an object of type {type(found).__name__} is not a valid {kind}, "
            f"because it lacks {', '.join(missing)}{hint}"
        )
    for name, expected in attributes.items():
        value = getattr(found, name)
        if not isinstance(value, expected):
            raise UsageError(f"{kind} {path}: {name} is {value!r}: expected {expected.__name__}")
    for name in methods:
        if not callable(getattr(found, name)):
            raise UsageError(
                f"{kind} {path}: {name} is {getattr(found, name)!r}: expected a method"
            )
    if kind == _FORMATION and getattr(type(found), "form", None) is Formation.form:
        raise UsageError(
            f"{kind} {path}: it lacks the method form. Write `async def form(self, rank, job)`."
        )
    if kind == _FORMATION and not inspect.iscoroutinefunction(found.form):
        raise UsageError(
            f"{kind} {path}: form is not a coroutine function. Write `async def form`."
        )
    has_lookup = kind == _FORMATION and provides_addresses(found)
    if has_lookup and not inspect.iscoroutinefunction(found.provide_addresses):
        raise UsageError(
            f"{kind} {path}: provide_addresses is not a coroutine function. Write "
            "`async def provide_addresses(self, rank, job, ring, peers)`."
        )


def _import_module(kind: str, path: str, module_name: str) -> Any:
    """Import the module that `path` names. Raises UsageError with the cause if that fails."""
    added, known = _imported_with.setdefault(module_name, set()), set(sys.modules)
    is_file = module_name.endswith(".py") and os.path.isfile(module_name)
    if is_file or not all(part.isidentifier() for part in module_name.split(".")):
        raise UsageError(
            f"{kind} {path}: {module_name!r} is not a module name: expected package.module:name, "
            f"without a path or .py{_USE_SCRIPT if kind == 'program' else ''}"
        )
    torch_checkout.install()
    try:
        # stdout is for results.
        with importing_users_code(), redirect_stdout(sys.stderr), guarded():
            return importlib.import_module(module_name)
    except OverLimit:
        raise
    except ModuleNotFoundError as error:
        # The user's module may exist, and itself import a module that is missing.
        if error.name is None or not f"{module_name}.".startswith(f"{error.name}."):
            raise _import_failed(kind, path, error) from error
        raise UsageError(
            f"{kind} {path}: there is no module {error.name!r} among the installed packages or in "
            f"{_folder or sys.path[-1]}. To search other folders, set PYTHONPATH.",
            error_code=ErrorCode.UNKNOWN_MODULE,
        ) from error
    except (Exception, SystemExit) as error:  # a script may parse its arguments at import
        raise _import_failed(kind, path, error) from error
    finally:
        added.update(sys.modules.keys() - known)


def _import_failed(kind: str, path: str, error: BaseException) -> UsageError:
    message = f"{kind} {path}: {describe_failure('importing it', error)}"
    functions = {frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)}
    if kind == "program" and "init_process_group" in functions:
        message += _USE_SCRIPT
    elif question := first_question():
        message += (
            f"\nemucoll first imports your modules as rank 0 of 1, which {question} depends on. If "
            "that is the cause, move the failing statement into a function."
        )
    return UsageError(message, error_code=ErrorCode.IMPORT_FAILED)


def describe_failure(action: str, error: BaseException) -> str:
    """Return a message such as `importing it failed at mine.py:3: ValueError: no`."""
    line = find_users_line(error)
    where = "" if line is None else f" at {line}"
    return f"{action} failed{where}: {type(error).__name__}: {error}"


def find_users_line(error: BaseException) -> str | None:
    """Return the innermost `file:line` of an error that is neither emucoll's nor Python's own."""
    # The file with a syntax error never ran, so it has no frame in the traceback.
    if isinstance(error, SyntaxError):
        return f"{error.filename}:{error.lineno}"
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if is_users_file(frame.filename):
            return f"{frame.filename}:{frame.lineno}"
    return None


def _find_attribute(kind: str, path: str, module: Any, attribute: str) -> Any:
    """Return the module's object of this name. Raises UsageError if there is none."""
    try:
        return getattr(module, attribute)
    except AttributeError:
        names = [name for name in vars(module) if not name.startswith("_")]
        close = difflib.get_close_matches(attribute, names, n=1, cutoff=0.4)
        hint = f": did you mean {close[0]!r}?" if close else ""
        raise UsageError(
            f"{kind} {path}: module {module.__name__} ({getattr(module, '__file__', '?')}) has no "
            f"{attribute!r}{hint}",
            error_code=ErrorCode.UNKNOWN_ATTRIBUTE,
        ) from None
