"""The kinds of `--inject`: their syntax, their JSON, and their rules in the simulated network."""

import msgspec
import pytest

from emucoll.errors import UsageError
from emucoll.harness.spec.fault_parser import parse_injection
from emucoll.harness.spec.faults import (
    HELP_FORMS,
    KINDS,
    Fault,
    HostDead,
    HostSlow,
    LinkCut,
    LinkDelay,
    LinkLoss,
)
from emucoll.harness.spec.run import Spec, check
from emucoll.sim.faults import RTO_S, Link, Links


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("host=3:slow=10", HostSlow(host=3, factor=10.0)),
        ("host=3:dead@5s", HostDead(host=3, at_s=5.0)),
        ("link=0-3/4-7:delay=0.001s", LinkDelay(hosts=(0, 3), others=(4, 7), delay_s=0.001)),
        ("link=2/store:loss=0.01", LinkLoss(hosts=(2, 2), others=(-1, -1), loss=0.01)),
        ("link=0/1:cut@2s", LinkCut(hosts=(0, 0), others=(1, 1), cut_from_s=2.0)),
        ("link=0/1:cut@2s-9s", LinkCut(hosts=(0, 0), others=(1, 1), cut_from_s=2, cut_to_s=9)),
    ],
)
def test_a_fault_is_parsed_and_formatted(text: str, fault: Fault) -> None:
    assert parse_injection(text) == fault
    assert str(fault) == text


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_is_parsed_from_its_examples_and_decoded_as_itself(kind: type[Fault]) -> None:
    assert kind.examples
    for example in kind.examples:
        fault = parse_injection(example.format(n=1))
        assert type(fault) is kind
        assert parse_injection(str(fault)) == fault
        spec = Spec(nranks=128, world=kind.worlds[0], inject=(fault,))
        check(spec)
        for codec in (msgspec.json, msgspec.msgpack):
            assert codec.decode(codec.encode(spec), type=Spec).faults(kind) == [fault]


def test_a_fault_is_stored_with_all_fields_of_its_target() -> None:
    assert msgspec.json.encode(parse_injection("rank=3:crash@2s")) == (
        b'{"target":"rank","rank":3,"what":"crash","factor":null,"at_s":2.0,"where":null}'
    )


def test_the_help_lists_the_faults_of_real_runs() -> None:
    assert "rank=R:slow=F, " in HELP_FORMS and "root:kill" in HELP_FORMS
    assert "link=" not in HELP_FORMS


def test_a_time_may_have_any_unit() -> None:
    assert parse_injection("rank=7:crash@1500ms") == parse_injection("rank=7:crash@1.5s")
    assert str(parse_injection("rank=7:crash@1500ms")) == "rank=7:crash@1.5s"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("host=3:slow=0.5", "expected a factor above 1"),
        ("host=3:dead@soon", "'soon' is not a time"),
        ("link=3-0/4:delay=1ms", "3-0 is not a range of hosts"),
        ("link=0/1:delay=0s", "expected a delay above 0"),
        ("link=0/1:loss=1.5", "expected a share between 0 and 1"),
        ("link=0/1:loss=0.1.1", "'0.1.1' is not a number"),
        ("link=0/1:cut@3s-2s", "the cut ends before it begins"),
        ("link=0/1:cuts@3s", "did you mean 'link=0/1:cut@3s'?"),
        ("rank=0:restart@1s", "did you mean 'rank=0:crash@1s,back=1s'?"),
        ("store:Restart@2s,back=3s", "did you mean 'store:crash@2s,back=3s'?"),
        ("rank=4:hang@set", "did you mean 'rank=4:pause@set,back=10s'?"),
        ("rank=4:kill", "did you mean 'rank=4:crash@5s'?"),
        ("hots=0:dead@3s", "did you mean 'host=0:dead@3s'?"),
        ("rank=0:crsh@1s", "did you mean 'rank=0:crash@1s'?"),
        ("rank=2:puase@host.py:9,back=3s", "did you mean 'rank=2:pause@host.py:9,back=3s'?"),
        ("rank=0:crash@", "did you mean 'rank=0:crash@5s'?"),
    ],
)
def test_an_invalid_fault_is_a_usage_error(text: str, message: str) -> None:
    with pytest.raises(UsageError, match=r"--inject|not a time|not a number") as caught:
        parse_injection(text)
    assert message in str(caught.value)


@pytest.mark.parametrize("text", ["host=2:dead@1s", "link=0/1-2:loss=0.1", "rank=9:crash@1s"])
def test_a_missing_host_or_rank_is_a_usage_error(text: str) -> None:
    spec = Spec(nranks=9, world="virtual", cluster="x", inject=(parse_injection(text),))
    with pytest.raises(UsageError, match="there is no"):
        check(spec)


@pytest.mark.parametrize("text", ["host=0:dead@1s", "link=0/0:loss=0.1", "rank=3:crash@1s"])
def test_real_processes_have_no_such_fault(text: str) -> None:
    with pytest.raises(UsageError, match="needs --world virtual"):
        check(Spec(nranks=9, inject=(parse_injection(text),)))


# -- the rules


def lossy_links(*numbers: float) -> Links:
    rest = iter(numbers)
    return Links([Link(range(2), range(2, 4), loss=0.5)], lambda: next(rest))


def test_what_is_lost_is_sent_again_after_twice_as_long_each_time() -> None:
    assert lossy_links(0.9).late_s(0, 2, 0.0) == 0.0
    assert lossy_links(0.1, 0.9).late_s(0, 2, 0.0) == RTO_S
    assert lossy_links(0.1, 0.2, 0.3, 0.9).late_s(3, 1, 0.0) == pytest.approx(RTO_S * (1 + 2 + 4))
    assert lossy_links().late_s(0, 1, 0.0) == 0.0, "within one side nothing is sampled"


def test_delays_add_up() -> None:
    rules = [Link(range(4), range(4), delay_s=1.0), Link(range(1), range(1, 2), delay_s=0.5)]
    links = Links(rules, lambda: 0.0)
    assert (links.late_s(0, 1, 0.0), links.late_s(0, 2, 0.0)) == (1.5, 1.0)
    assert links.late_s(9, 2, 0.0) == 0.0


def test_a_cut_holds_back_until_tcp_tries_again_after_its_end() -> None:
    links = Links([Link(range(1), range(1, 2), cut_from_s=1.0, cut_to_s=2.0)], lambda: 0.0)
    assert links.late_s(0, 1, 0.9) == 0.0
    # Sent at 1 s: again after 0.2, 0.6 and 1.4 s, the last of them behind the end.
    assert links.late_s(0, 1, 1.0) == pytest.approx(1.4)
    assert links.late_s(1, 0, 2.0) == 0.0


def test_what_a_cut_without_an_end_holds_back_never_comes() -> None:
    rule = HostDead(host=1, at_s=3.0).network_rule(4)
    assert rule is not None
    links = Links([rule], lambda: 0.0)
    assert links.late_s(1, 3, 3.0) is None
    assert links.late_s(-1, 1, 4.0) is None
    assert links.late_s(1, 3, 2.9) == 0.0
    assert links.late_s(0, 3, 9.0) == 0.0


def test_a_slow_host_is_no_rule_of_the_network() -> None:
    assert HostSlow(host=1, factor=3.0).network_rule(4) is None
    assert parse_injection("rank=3:raise").network_rule(4) is None
