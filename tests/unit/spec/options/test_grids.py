"""Options from Python and from files come to the specs that the command line makes of the same
words.
"""

import os

import pytest

from emucoll.errors import UsageError
from emucoll.harness.cli.run import run
from emucoll.harness.spec.options.grids import Table, expand_options, expand_tables
from emucoll.harness.spec.options.run import make_spec
from emucoll.harness.spec.run import Spec

NOT_IN_A_SPEC = {"as_json", "quiet", "verbose", "live", "live_port", "repeat", "warmup"}
OPTIONS: list[dict[str, object]] = [
    {"np": 8},
    {"np": "16", "formation": "nccl-root", "allgather": "ring", "record-bytes": "1KiB"},
    {"np": 64, "plan": "nccl-2.27.7", "channels": 4, "groups": "tp=8,dp=8", "group_init": "new"},
    {"np": 64, "hop_delay": "5ms,intra-host=1ms", "start_skew": "ranks:7=20s", "deadline": 30},
    {"np": 8, "inject": ["rank=3:raise", "rank=4:slow=10"], "seed": 7, "ip": "6"},
    {"np": 8, "inject": "rank=3:never-start", "external_ranks": [5, 6], "allgather": "ring"},
    {"np": 8, "uid_stagger_rate": 0.5, "uid_stagger_threshold": 2, "restarts": 1, "record": True},
    {
        "np": 64,
        "world": "virtual",
        "cluster": "ethernet-64",
        "roots": 2,
        "formation": "nccl-multiroot",
    },
]


def spec_of_command_line(words: tuple[str, ...]) -> Spec:
    options = dict(run.make_context("run", list(words)).params)
    spec = make_spec({name: options[name] for name in options.keys() - NOT_IN_A_SPEC})
    return spec


@pytest.mark.parametrize("options", OPTIONS, ids=lambda options: "-".join(options))
def test_the_same_spec_by_words_and_by_values(options: dict[str, object]) -> None:
    [[command]] = expand_tables("file.toml", [Table("run 1", options)])
    given = {"record": False} | options  # `run` records unless told otherwise, a grid does not
    expected = spec_of_command_line((*command.words, *([] if given["record"] else ["--no-record"])))
    assert command.spec == expected
    assert expand_options(options) == [expected]


def test_ranks_go_by_both_names_of_the_command_line() -> None:
    assert expand_options({"nranks": 8}) == expand_options({"np": 8})


def test_commas_between_thousands_are_read_as_on_the_command_line() -> None:
    specs = expand_options({"np": ["1,536", 50, 100]})
    assert [spec.nranks for spec in specs] == [1536, 50, 100]


def test_every_combination_in_order() -> None:
    specs = expand_options({"np": [4, 8], "allgather": "ring,ring-bidir", "steps": 1})
    assert [(spec.nranks, spec.allgather) for spec in specs] == [
        (4, "ring"),
        (4, "ring-bidir"),
        (8, "ring"),
        (8, "ring-bidir"),
    ]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "np is missing"),
        ({"np": 8, "formaton": "ring"}, "did you mean 'formation'"),
        ({"np": "many"}, "-np.*'many'"),
        ({"np": "12,500"}, "'12,500' is ambiguous"),
        ({"np": 8, "steps": "few"}, "--steps.*'few'"),
        ({"np": 8, "steps": True}, "--steps"),
        ({"np": 8, "record": 1}, "record is 1: expected true or false"),
        ({"np": 8, "record": "yes"}, "record is 'yes': expected true or false"),
        ({"np": 8, "hop_delay": "5 parsecs"}, "--hop-delay.*parsecs"),
        ({"np": 8, "ip": 5}, "--ip.*'5'"),
        ({"np": 8, "out": os.devnull}, "unknown key 'out'"),
    ],
)
def test_an_error_names_the_option(options: dict[str, object], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        expand_options(options)
