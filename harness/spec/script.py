"""The workload in which a few real ranks run a user's torchrun script (`--script`)."""

import importlib.util
import re
import shlex
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import join_words
from emucoll.harness.spec.run import Spec, is_utf8
from emucoll.harness.spec.user_text import quoted
from emucoll.harness.spec.workload import Metrics, Workload

FORMATION = "script"
KNOWN_RELEASES = ("2.13", "2.14", "2.15", "2.16")
"""The releases of PyTorch with which the replacements of its internals are tested."""
MAX_REAL_RANKS = 64
MAX_RANKS = 1 << 20
ARGUMENTS_HINT = "Put the script's own arguments at the end, after `--`."
_SUPPORTED_FIELDS = (
    *("nranks", "script", "script_args", "real", "real_ranks", "until", "ranks_per_host", "nvls"),
    *("world", "cluster", "deadline_s", "seed", "out", "record"),
)
"""The options that have an effect on a script. Any that is added later is refused."""
_INSTEAD = {
    **dict.fromkeys(
        ("groups", "group_init", "group_callers", "group_barrier", "used_groups"),
        "The script creates its own groups.",
    ),
    "plan": "The plan is that of the installed PyTorch.",
}
_DOTTED_NAME = r"[^\W\d]\w*(?:\.[^\W\d]\w*)*"


class Until(NamedTuple):
    """The place at which `--until` ends the ranks."""

    file: str | None
    """The end of a file's path, or the name of a module. None stands for any file."""
    function: str | None
    """The name of a function, perhaps with its class."""
    line: int | None


def parse_until(text: str) -> Until:
    """Parse `FUNCTION`, `FILE:FUNCTION`, `FILE:LINE` or `LINE`. Raises UsageError."""
    file, _, place = text.strip().removesuffix("()").rpartition(":")
    if re.fullmatch(r"[1-9]\d{0,8}", place, re.ASCII):
        return Until(file or None, None, int(place))
    if re.fullmatch(_DOTTED_NAME, place) and not place.endswith(".py"):
        return Until(file or None, place, None)
    raise UsageError(
        f"--until {quoted(text)}: expected a function or a line, such as `train_step`, "
        "`Trainer.train_step`, `train.py:main` or `train.py:120`"
    )


def script_file(script: str) -> Path | None:
    """Return the file that `--script` names, or None if it names a module."""
    is_module = re.fullmatch(_DOTTED_NAME, script) and not script.endswith(".py")
    return None if is_module and not Path(script).is_file() else Path(script)


def installed_torch() -> str:
    """Return the version of PyTorch, without importing it. Raises UsageError if there is none, or
    if emucoll does not know its internals.
    """
    import importlib.metadata  # here, since every worker would inherit it, with email and zipfile

    known = join_words(KNOWN_RELEASES, "or")
    try:
        version = importlib.metadata.version("torch")
    except importlib.metadata.PackageNotFoundError:
        raise UsageError(
            f"--script needs PyTorch {known} in the same environment as emucoll, and it is not "
            "installed. The CPU build is enough.",
            error_code=ErrorCode.IMPORT_FAILED,
        ) from None
    if ".".join(version.split(".")[:2]) not in KNOWN_RELEASES:
        raise UsageError(
            f"--script does not work with PyTorch {version}, because emucoll replaces parts of "
            f"PyTorch that differ between releases. Install PyTorch {known}.",
            error_code=ErrorCode.CANNOT_EMULATE,
        )
    return version


def plan_of_torch(version: str) -> str:
    """Return the name of the plan for a version of PyTorch such as `2.13.0+cpu`."""
    return f"pytorch-{'.'.join(version.split('.')[:2])}"


class ScriptWorkload(Workload):
    """Some ranks are processes that run the script, and emucoll answers for the others."""

    kind, noun, worlds = "script", "a run with --script", ("virtual",)
    metrics = Metrics(
        main="total_s",
        main_subject="The time",
        fitted=("total_s", "script.", "storage.", "store.requests"),
        counts=("script.groups", "script.collectives", "script.collective_bytes", "store.requests"),
    )
    uses_workers = False
    profile_repeats = 1  # its time is better spent on larger sizes
    forms_ring = False
    makes_own_calls = True
    has_measured_cpu = True
    limit_codes = (ErrorCode.CANNOT_EMULATE, ErrorCode.DOES_NOT_FIT)
    why_not_traced = (
        "a script's ranks are not traced. `emucoll profile --script` draws a flame graph"
    )
    time_error_s = 0.25  # one garbage collection among PyTorch's objects takes about 0.1 s
    profile_sizes = (256, 512, 1024, 2048, 4096)

    @classmethod
    def refusal(cls, field: str) -> str | None:
        if field in _SUPPORTED_FIELDS:
            return None
        return _INSTEAD.get(field, f"The ranks run only the script. {ARGUMENTS_HINT}")

    @classmethod
    def has_metric(cls, name: str) -> bool:
        return (
            name.startswith(("script.", "storage.", "job."))
            or name in ("total_s", "store.requests")
            or "*" in name
        )

    @classmethod
    def fill_in(cls, fields: dict[str, Any]) -> None:
        if fields["launch"] is not None:
            raise UsageError(
                f"--launcher does not apply to {cls.noun}. {cls.refusal('launch')}",
                error_code=ErrorCode.UNSUPPORTED_OPTION,
            )
        fields["formation"] = FORMATION
        fields["script_args"] = tuple(fields["script_args"])
        if fields["real_ranks"]:
            # Rank 0 is the source of most broadcasts, and does work that no other rank does.
            fields["real_ranks"] = tuple(sorted({0, *fields["real_ranks"]}))

    def check(self) -> None:
        spec = self.spec
        if not isinstance(spec.ranks_per_host, int):
            raise UsageError("--script needs hosts of one size, so give one --ranks-per-host")
        if spec.nranks > MAX_RANKS:
            raise UsageError(f"-np is {spec.nranks}: --script takes at most {MAX_RANKS}")
        self._check_real_ranks()
        self._check_script()
        if spec.until is not None:
            parse_until(spec.until)

    def _check_real_ranks(self) -> None:
        spec = self.spec
        if spec.real not in (None, "all"):
            raise UsageError(
                f"--real {spec.real} does not apply to a script. Use --real all or --real-ranks.",
                error_code=ErrorCode.UNSUPPORTED_OPTION,
            )
        if spec.real and spec.real_ranks:
            raise UsageError("--real all runs every rank, so leave out --real-ranks")
        if spec.real_ranks and spec.real_ranks[-1] >= spec.nranks:
            raise UsageError(
                f"--real-ranks: there is no rank {spec.real_ranks[-1]}, expected 0 to "
                f"{spec.nranks - 1}"
            )
        if (count := spec.nranks if spec.real else len(spec.real_ranks)) > MAX_REAL_RANKS:
            raise UsageError(
                f"{'--real all' if spec.real else '--real-ranks'} would run {count:,} processes "
                f"with PyTorch. The limit is {MAX_REAL_RANKS}.",
                error_code=ErrorCode.DOES_NOT_FIT,
            )

    def _check_script(self) -> None:
        script = self.spec.label
        for text in (script, *self.spec.script_args, self.spec.until or ""):
            if "\0" in text or not is_utf8(text):
                raise UsageError(f"--script: {text!r} is not text in UTF-8")
        if (file := script_file(script)) is None:
            # Looking for a submodule would import its package into this process.
            if importlib.util.find_spec(script.partition(".")[0]) is None:
                raise UsageError(
                    f"--script {script}: there is no such file or module",
                    error_code=ErrorCode.UNKNOWN_MODULE,
                )
        elif not file.is_file():
            hint = f" {ARGUMENTS_HINT}" if " " in script else ""
            what = "this is a folder" if file.is_dir() else "there is no such file"
            raise UsageError(f"--script {quoted(script)}: {what}.{hint}")
        elif file.suffix in (".sh", ".slurm", ".sbatch", ".ipynb"):
            raise UsageError(
                f"--script {quoted(script)}: expected the Python file that torchrun would start"
            )

    def describe(self) -> str:
        return f"the script {self.spec.script}"

    def identity(self, others: Collection[Spec]) -> str:
        spec = self.spec
        differs = any(o.script == spec.script and o.script_args != spec.script_args for o in others)
        name = shlex.join((spec.label, *spec.script_args)) if differs else spec.label
        return f"{name} (all real)" if spec.real else name

    @property
    def short_label(self) -> str:
        return Path(self.spec.label).name

    @property
    def user_modules(self) -> list[str]:
        return [self.spec.label] if self.source_file is None else []

    @property
    def source_file(self) -> Path | None:
        return script_file(self.spec.label)
