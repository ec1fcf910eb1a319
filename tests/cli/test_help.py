"""The help of all commands: its order, its summaries, its examples and its line breaks."""

import re
import shlex
import subprocess
import sys
from collections import Counter
from pathlib import Path

import click
import pytest
from click.shell_completion import ShellComplete

from docs.tools.command_reference import render, walk_commands
from emucoll.harness.cli.commands import COMMANDS, SUMMARIES_BY_JOB, commands
from emucoll.harness.cli.decorator import RARE
from emucoll.harness.cli.help import split_paragraphs
from emucoll.harness.spec.options.grids import GRID_OPTIONS, make_specs
from tests.cli.command import Commands
from tests.cli.in_process import in_process

ROOT = click.Context(
    commands, info_name="emucoll", terminal_width=78, help_option_names=["-h", "--help"]
)
"""The help of an 80-column terminal: click leaves two columns free."""
CONTEXTS = {context.command_path: context for context in (ROOT, *walk_commands(ROOT))}
FLAGS = Path(__file__).with_name("flags.txt")
"""Each command with the flags that scripts may use. New flags may be added, and none removed."""
every_command = pytest.mark.parametrize("context", CONTEXTS.values(), ids=CONTEXTS)


def options_of(context: click.Context) -> list[click.Option]:
    return [param for param in context.command.params if isinstance(param, click.Option)]


def sections_of(shown: str) -> dict[str, str]:
    return dict(re.findall(r"^(\S.*):\n((?:  .*\n?)+)", shown, re.M))


@pytest.mark.ci
def test_commands_are_listed_by_job_with_whole_summaries(emucoll: Commands) -> None:
    shown = emucoll("--help", env={"COLUMNS": "80"}).out.decode()
    *jobs, _options = sections_of(shown).values()
    rows = [line.split(maxsplit=1) for job in jobs for line in job.splitlines()]
    first_names = [line.split()[0] for line in jobs[0].splitlines()]
    assert first_names == ["sweep", "profile", "check", "run", "diagnose", "project", "report"]
    assert len(jobs) == len(SUMMARIES_BY_JOB)
    assert [name for name, _ in rows] == list(COMMANDS)
    for name, summary in rows:
        assert summary == split_paragraphs(CONTEXTS[f"emucoll {name}"].command.help)[0].text
        assert re.fullmatch(r"[A-Z][^.]+\.", summary)
    assert "docs/guides/first-steps.md" in shown


@pytest.mark.ci
def test_the_list_of_commands_imports_none_of_them() -> None:
    code = (
        "import sys; from emucoll.harness.cli.commands import commands\n"
        "before = set(sys.modules)\n"
        "commands.main(['--help'], 'emucoll', standalone_mode=False)\n"
        "sys.exit(' '.join(name for name in set(sys.modules) - before if 'emucoll' in name) or 0)"
    )
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert "diagnose" in ended.stdout


def test_the_shell_completes_commands_with_whole_summaries_and_rare_options() -> None:
    shell = ShellComplete(commands, {}, "emucoll", "_EMUCOLL_COMPLETE")
    completed = {item.value: item.help for item in shell.get_completions([], "pro")}
    main_commands = SUMMARIES_BY_JOB["Main commands"]
    assert completed == {name: main_commands[name] for name in ("profile", "project")}
    assert [item.value for item in shell.get_completions(["run"], "--hand")] == [
        "--handshake-timeout"
    ]


@every_command
def test_the_help_fits_80_columns_and_breaks_no_word(context: click.Context) -> None:
    shown = context.command.full_help(context)
    assert max(map(len, shown.splitlines())) <= 80
    texts = [context.command.help, *(o.help for o in options_of(context) if not o.hidden)]
    for text in texts:
        assert text is not None
        assert " ".join(text.split()) in " ".join(shown.split())


@every_command
def test_each_option_is_listed_once(context: click.Context) -> None:
    terms = re.findall(
        r"^  (-.*?)(?:  |$)",
        "\n".join(sections_of(context.command.full_help(context)).values()),
        re.M,
    )
    listed = Counter(word.rstrip(",") for term in terms for word in term.split() if word[0] == "-")
    visible = [option for option in options_of(context) if not option.hidden]
    flags = [flag for option in visible for flag in (*option.opts, *option.secondary_opts)]
    assert listed == dict.fromkeys([*flags, "-h", "--help"], 1)


@pytest.mark.parametrize("name", ["run", "doctor", "sweep", "project", "profile", "ett", "ft run"])
def test_common_options_come_first_and_rare_ones_last(name: str) -> None:
    context = CONTEXTS[f"emucoll {name}"]
    sections = sections_of(context.command.full_help(context))
    assert list(sections)[-1] == RARE
    assert "--seed S" in sections[RARE]
    size = "--replicas" if name == "ft run" else "--nranks"
    assert size in "".join(list(sections.values())[:2])
    if "Process groups" in sections and name != "project":
        assert list(sections).index("Output") < list(sections).index("Process groups")


def test_the_order_of_the_help_is_not_that_of_the_runs_of_a_sweep() -> None:
    words = ["--record-bytes", "8,4", "--allgather", "ring,bruck", "-np", "2,3"]
    values = CONTEXTS["emucoll sweep"].command.make_context("sweep", words).params
    names = [option.name for group in GRID_OPTIONS.values() for option in group]
    specs = make_specs({name: values[name] for name in names})
    assert [(spec.nranks, spec.allgather, spec.record_bytes) for spec in specs[:5]] == [
        (2, "ring", 8),
        (2, "ring", 4),
        (2, "bruck", 8),
        (2, "bruck", 4),
        (3, "ring", 8),
    ]


def test_no_command_or_flag_is_gone() -> None:
    lines = FLAGS.read_text().splitlines()
    assert len(lines) >= 29
    for line in lines:
        path, _, flags = line.partition(":")
        options = options_of(CONTEXTS[path])
        present = {flag for option in options for flag in (*option.opts, *option.secondary_opts)}
        assert set(flags.split()) <= present, path


@every_command
def test_the_examples_are_valid_command_lines(context: click.Context) -> None:
    examples = [text for text, is_example in split_paragraphs(context.command.help) if is_example]
    lines = "\n".join(examples).replace("\\\n", "").splitlines()
    calls = [shlex.split(line.partition(" > ")[0]) for line in lines if line.startswith("emucoll")]
    assert calls or context.command_path == "emucoll ft"
    for words in calls:
        length = 3 if words[1] == "ft" else 2
        CONTEXTS[" ".join(words[:length])].command.make_context(words[length - 1], words[length:])


def test_the_reference_has_every_option_and_repeats_none_of_run() -> None:
    sections = dict(re.findall(r"^## (.*)\n((?:(?!## ).*\n)*)", render(), re.M))
    assert sections.keys() == CONTEXTS.keys() - {"emucoll"}
    for path, section in sections.items():
        for option in options_of(CONTEXTS[path]):
            assert option.hidden or re.search(rf"`{option.opts[0]}[`, ]", section), (path, option)
    assert "- `--hop-delay T" in sections["emucoll run"]
    assert "- `--hop-delay T" not in sections["emucoll doctor"]
    assert "- `--out DIR`<br>Keep all runs" in sections["emucoll sweep"]


def test_every_command_with_a_report_accepts_quiet_and_verbose() -> None:
    names = [name for name in COMMANDS if name not in ("attach", "ft")]
    for name in (*names, "ft run", "ft fuzz", "ft torchft"):
        assert in_process(*name.split(), "--quiet", "-v", "--verbose", "--help").exit_code == 0
    assert in_process("plans", "-v", "--quiet").out == in_process("plans").out


@pytest.mark.parametrize(("name", "common"), [("run", "--script FILE"), ("sweep", "--target N")])
def test_a_long_help_fits_two_screens_and_names_every_option(name: str, common: str) -> None:
    context = CONTEXTS[f"emucoll {name}"]
    shown = context.get_help()
    assert len(shown.splitlines()) <= 2 * 40 and max(map(len, shown.splitlines())) <= 80
    flags = {option.opts[0] for option in options_of(context) if not option.hidden}
    assert flags <= set(shown.replace(",", " ").split())
    assert common in shown and "--seed S" not in shown
    full = in_process(name, "--help-all")
    assert full.exit_code == 0 and b"--seed S" in full.out
