"""Recognizes common mistakes in a command line that click has refused, and says what to type."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import click

from emucoll.errors import UsageError
from emucoll.harness.spec.options.option import ParsedType
from emucoll.harness.spec.script import ARGUMENTS_HINT
from emucoll.loading import is_path

_ADVICE_FOR_TORCHRUN = {
    ("--nnodes", "--nproc-per-node"): (
        "Give the number of ranks of the whole job with -np, and that of each host with "
        "--ranks-per-host."
    ),
    ("-m", "--module", "--run-path", "--no-python"): (
        "Name a Python file or a module with --script, and the size of the job with -np and "
        "--ranks-per-host."
    ),
    (
        *("--standalone", "--node-rank", "--master-addr", "--master-port", "--local-addr"),
        *("--rdzv-backend", "--rdzv-endpoint", "--rdzv-id", "--rdzv-conf", "--role"),
        *("--max-restarts", "--monitor-interval", "--start-method", "--signals-to-handle"),
        *("--shutdown-timeout", "--numa-binding", "--virtual-local-rank", "--event-log-handler"),
        *("--log-dir", "--logs-specs", "-r", "--redirects", "-t", "--tee", "--local-ranks-filter"),
        *("--duplicate-stdout-filters", "--duplicate-stderr-filters"),
    ): "Leave it out. emucoll starts the ranks itself, and needs only -np and --ranks-per-host.",
}
"""All options of torchrun in PyTorch 2.13 (torch/distributed/run.py)."""


class _StrayWord(NamedTuple):
    """A word that is neither an option nor the value of one."""

    word: str
    flag: str | None
    """The option whose value directly precedes the word, if any."""
    value: str


def advise(command: click.Command, words: Sequence[str], error: click.UsageError) -> str | None:
    """Return what to type instead of `words`, the command line before any `--`. Return None if
    there is nothing to add to click's `error`.
    """
    options = {
        flag: param
        for param in command.params
        if isinstance(param, click.Option)
        for flag in (*param.opts, *param.secondary_opts)
    }
    has_script = "--script" in options and names_script(words)
    if isinstance(error, click.NoSuchOption):
        if "--script" in options and (advice := _advise_on_torchrun(error.option_name)):
            return advice
        if has_script:
            return ARGUMENTS_HINT

    is_about_value = isinstance(error, click.BadParameter)
    takes_operands = any(isinstance(param, click.Argument) for param in command.params)
    for stray in _stray_words(words, options):
        # Where a word may be a file or a name, only a refused value suggests that it was split.
        may_be_split = is_about_value or not takes_operands
        if may_be_split and (advice := _advise_on_split_value(stray, options)):
            return advice
        if not has_script and (advice := _advise_on_workload(stray.word, options)):
            return advice
    return ARGUMENTS_HINT if has_script and not is_about_value else None


def names_script(words: Sequence[str]) -> bool:
    """Return whether a command line has the option `--script`."""
    return any(word.partition("=")[0] == "--script" for word in words)


def _advise_on_torchrun(flag: str) -> str | None:
    for flags, advice in _ADVICE_FOR_TORCHRUN.items():
        if flag.replace("_", "-") in flags:  # torchrun takes both spellings
            # A script may have an option of the same name, such as --log-dir.
            own = "If it is an option of your script, put it at the end, after `--`."
            return f"That is an option of torchrun. {advice} {own}"
    return None


def _stray_words(words: Sequence[str], options: Mapping[str, click.Option]) -> Iterator[_StrayWord]:
    """Yield the stray words up to the first unknown option, after which any may be a value."""
    remaining = iter(words)
    previous_flag, previous_value = None, ""
    for word in remaining:
        flag, has_value, value = word.partition("=")
        if not word.startswith("-"):
            yield _StrayWord(word, previous_flag, previous_value)
            previous_flag = None
        elif flag not in options:
            return
        elif options[flag].is_flag:
            previous_flag = None
        else:
            previous_flag, previous_value = flag, value if has_value else next(remaining, "")


def _advise_on_split_value(stray: _StrayWord, options: Mapping[str, click.Option]) -> str | None:
    """Recognize a value that the shell has split at a space, as in `2 min` or `8 16`."""
    if stray.flag is None or not isinstance(parser := options[stray.flag].type, ParsedType):
        return None
    if not stray.value[:1].isdigit():  # a list of names would accept any word
        return None
    # `8 16` is a list, and not 816.
    are_two_numbers = stray.value[-1].isdigit() and stray.word[:1].isdigit()
    for separator in (",",) if are_two_numbers else ("", ","):
        joined = f"{stray.value}{separator}{stray.word}"
        try:
            parser.parse(joined)
        except UsageError:
            continue
        return f"Write the value without spaces, as in `{stray.flag} {joined}`."
    return None


def _advise_on_workload(word: str, options: Mapping[str, click.Option]) -> str | None:
    """Recognize the user's code where torchrun and mpirun would take it."""
    if word.endswith(".py") and "--script" in options:
        return f"To run a torchrun script, write `--script {word}`. {ARGUMENTS_HINT}"
    if is_path(word) and "--program" in options:
        return f"To run a function of yours, write `--program {word}`."
    return None
