"""`emucoll formations`, `allgathers`, `plans` and `clusters`: list what can be run, by name."""

import click

from emucoll.collectives import ALL_ALLGATHERS
from emucoll.formation import FORMATIONS
from emucoll.formation.nccl import NcclRoot
from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.reflow import Reflowable
from emucoll.harness.report.terminal import render_listing
from emucoll.harness.results.schema import Name, NamesResult
from emucoll.harness.spec.profiles.cluster_template import make_template
from emucoll.harness.spec.profiles.clusters import FOLDER, find_cluster
from emucoll.harness.spec.profiles.loader import bundled_names
from emucoll.plans import PLANS
from emucoll.plans.nccl import MULTIROOT
from emucoll.plans.steps import Barrier, Gather, HostGather, Local, MeasuredWork, Plan


@command(NamesResult)
def formations(_: Invocation) -> Output:
    """List the ways in which a ring can form."""
    return _list_names([Name(name=entry.name, text=entry.text) for entry in FORMATIONS.values()])


@command(NamesResult)
def allgathers(_: Invocation) -> Output:
    """List the AllGathers."""
    return _list_names(
        [Name(name=entry.name, text=entry.text) for entry in ALL_ALLGATHERS.values()]
    )


@command(NamesResult)
@click.argument("name", required=False, metavar="[NAME|FILE]")
def clusters(_: Invocation, name: str | None) -> Output:
    """List the clusters that come with emucoll, or print a template of a file that extends one.

    emucoll clusters h100-roce-16k > mine.toml starts a file of your own.
    """
    if name is not None:
        profile = find_cluster(name, nranks=1).profile
        template = Reflowable(lambda width: make_template(profile, width))
        names = [Name(name=name, text=profile.text)]
        return Output(NamesResult(ok=True, names=names, template=str(template)), template)
    profiles = (find_cluster(shipped, nranks=1).profile for shipped in bundled_names(FOLDER))
    listing = _list_names([Name(name=profile.name, text=profile.text) for profile in profiles])
    return listing._replace(
        text=listing.text + "\nemucoll clusters NAME > mine.toml starts a file of your own.\n"
        "--cluster NAME+KEY=VALUE changes one value, as in h100-roce-16k+somaxconn=4096.\n"
    )


def _list_names(names: list[Name]) -> Output:
    """Return a table of two columns: the names, and their descriptions."""
    text = render_listing([(entry.name, entry.text) for entry in names])
    return Output(NamesResult(ok=True, names=names), text)


@command(NamesResult)
def plans(_: Invocation) -> Output:
    """List the whole initializations, with what each does."""
    entries = [
        Name(name=plan.name, text=plan.text, does=_describe_steps(plan)) for plan in PLANS.values()
    ]
    blocks = []
    for entry in entries:
        blocks.append(f"{entry.name}\n  {entry.text}\n")
        blocks += [f"    {step}\n" for step in entry.does]
    blocks.append(
        f"\n{MULTIROOT} after a name with a root that forwards eagerly: one root per 128 ranks, "
        "unless --roots says how many.\nA release between two plans takes the lower one.\n"
    )
    return Output(NamesResult(ok=True, names=entries), "".join(blocks))


def _describe_steps(plan: Plan) -> list[str]:
    """Return a plan's steps in words, one for each line."""
    formation = plan.formation
    lines = [f"formation {formation.name}"]
    if isinstance(formation, NcclRoot):
        lines[0] += f", check-in of {formation.check_in.size} bytes"
    if plan.front is not None:  # the framework's start-up, which precedes the formation
        lines.insert(0, f"{plan.front.name}: {plan.front.text}")
    if plan.listeners:
        lines.append(f"opens listeners {', '.join(plan.listeners)}")
    for step in plan.steps:
        match step:
            case Gather():
                traffic = f"{step.schedule.name}, {step.record_bytes} bytes a rank"
                condition = ", with NVLink multicast" if step.needs_nvls else ""
                lines.append(f"{step.phase}: {traffic}{condition}")
            case Local():
                lines.append(f"{step.phase}: {step.work.text}")
            case HostGather():
                traffic = f"a host's ranks, {step.record_bytes} bytes a rank; charged, not sent"
                lines.append(f"{step.phase}: {traffic}")
            case MeasuredWork():
                lines.append(f"{step.phase}: {step.text}; charged")
            case Barrier():
                lines.append(f"{step.phase}: a host's ranks, dissemination, a connection a message")
    store_connections = 0 if plan.front is None else 1  # the framework keeps one open
    return [*lines, f"keeps {plan.held_descriptors + store_connections} descriptors a rank"]
