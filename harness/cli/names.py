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

_MODELED = "(modeled, not run)"
"""Follows the description of a step for which ranks are only charged its time."""


@command(NamesResult)
def formations(_: Invocation) -> Output:
    """List the built-in algorithms that form the ring.

    You can give these names to the option --formation of other commands.

        emucoll formations

    To write your own formation, see docs/guides/write-a-formation.md.
    """
    return _list_names([Name(name=entry.name, text=entry.text) for entry in FORMATIONS.values()])


@command(NamesResult)
def allgathers(_: Invocation) -> Output:
    """List the built-in AllGather algorithms.

    You can give these names to the option --allgather of other commands.

        emucoll allgathers

    To write your own AllGather, see docs/guides/write-an-allgather.md.
    """
    return _list_names(
        [Name(name=entry.name, text=entry.text) for entry in ALL_ALLGATHERS.values()]
    )


@command(NamesResult)
@click.argument("name", required=False, metavar="[NAME|FILE]")
def clusters(_: Invocation, name: str | None) -> Output:
    """List the built-in clusters, or print a template for your own.

    If you give the NAME of a cluster, the command prints a template for a cluster file that extends
    this cluster. Every key in the template is explained and commented out. Remove the `#` before
    the keys that you want to change. If you give a FILE, the command also checks that file.

        emucoll clusters
        emucoll clusters h100-roce-16k > mine.toml

    To change a value without a file, append it to the name of the cluster, as in
    `--cluster h100-roce-16k+hosts=4096`.

    For details, see docs/topics/clusters.md.
    """
    if name is not None:
        profile = find_cluster(name, nranks=1).profile
        template = Reflowable(lambda width: make_template(profile, width))
        names = [Name(name=name, text=profile.text)]
        return Output(NamesResult(ok=True, names=names, template=str(template)), template)
    profiles = (find_cluster(shipped, nranks=1).profile for shipped in bundled_names(FOLDER))
    return _list_names(
        [Name(name=profile.name, text=profile.text) for profile in profiles],
        footer="\nTo start a file of your own, run `emucoll clusters NAME > mine.toml`.\n"
        "To change one value, use --cluster NAME+KEY=VALUE, as in h100-roce-16k+somaxconn=4096.\n",
    )


def _list_names(names: list[Name], footer: str = "") -> Output:
    """Return a table of two columns: the names, and their descriptions."""
    text = render_listing([(entry.name, entry.text) for entry in names]) + footer
    return Output(NamesResult(ok=True, names=names), text)


@command(NamesResult)
@click.argument("name", required=False, type=click.Choice(list(PLANS)), metavar="[NAME]")
def plans(_: Invocation, name: str | None) -> Output:
    """List the built-in plans, or the steps of one.

    A plan describes the whole initialization of one release of NCCL, NCCLX or PyTorch. You can give
    these names to the option --plan of other commands.

        emucoll plans
        emucoll plans nccl-2.27.7

    For details, see docs/topics/plans.md.
    """
    entries = [
        Name(name=plan.name, text=plan.text, does=_describe_steps(plan)) for plan in PLANS.values()
    ]
    for entry in entries:
        if entry.name == name:
            steps = "".join(f"    {step}\n" for step in entry.does)
            return Output(NamesResult(ok=True, names=[entry]), f"{name}\n  {entry.text}\n{steps}")
    footer = (
        "\nTo see the steps of a plan, run `emucoll plans NAME`.\n"
        f"Append {MULTIROOT} to a plan with the formation nccl-root to get one root per 128 ranks, "
        "or as many as --roots says.\n"
        "A release without a plan of its own uses the plan of the nearest earlier release.\n"
    )
    return _list_names(entries, footer)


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
                traffic = f"{step.schedule.name}, {step.record_bytes} bytes per rank"
                condition = ", only with NVLink multicast" if step.needs_nvls else ""
                lines.append(f"{step.phase}: {traffic}{condition}")
            case Local():
                lines.append(f"{step.phase}: {step.work.text}")
            case HostGather():
                traffic = (
                    f"exchange of {step.record_bytes} bytes per rank within each host {_MODELED}"
                )
                lines.append(f"{step.phase}: {traffic}")
            case MeasuredWork():
                lines.append(f"{step.phase}: {step.text} {_MODELED}")
            case Barrier():
                lines.append(
                    f"{step.phase}: dissemination barrier within each host, one connection per "
                    "message"
                )
    store_connections = 0 if plan.front is None else 1  # the framework keeps one open
    return [*lines, f"keeps {plan.held_descriptors + store_connections} descriptors open per rank"]
