"""What `emucoll run` says to flags that it refuses, by its own parser and checks, in this process:
a command for each would take a second.
"""

import click

from emucoll.errors import UsageError
from emucoll.harness.cli.run import run
from emucoll.harness.runtime.simulation.run import check_virtual_options
from emucoll.harness.runtime.validation import validate_run
from emucoll.harness.spec.options.run import make_spec
from emucoll.harness.spec.resolved import resolve

NOT_IN_A_SPEC = {"as_json", "quiet", "verbose", "live", "live_port", "repeat", "warmup"}


def refusal(*flags: object) -> str:
    """The error's text; fails if the flags are taken."""
    try:
        options = run.make_context("run", [*map(str, flags)]).params
        spec = make_spec({name: options[name] for name in options.keys() - NOT_IN_A_SPEC})
        if spec.world == "virtual":
            check_virtual_options(spec)
        validate_run(resolve(spec))
    except click.ClickException as error:
        return error.format_message()
    except UsageError as error:
        return str(error)
    raise AssertionError(f"{flags} are taken")
