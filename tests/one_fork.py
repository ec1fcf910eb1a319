"""Runs the user's code as `emucoll run` does, with one import for the spec and its run."""

from emucoll import api
from emucoll.harness.runtime.private_files.forked_call import call_in_fork
from emucoll.harness.runtime.processes.file_protection import Protection
from emucoll.loading import look_in_working_folder


def run_options(**options: object) -> api.RunResult:
    """Return `api.run(api.spec(**options))`. Each of these calls would import the code in a fork of
    its own, which takes longer than a small run.
    """
    protection = Protection(
        keeps_changes=not options.get("private_files"),
        avoids_user_namespace=options.get("world") != "virtual",
    )
    look_in_working_folder()
    return call_in_fork(lambda _progress: api.run(api.spec(**options)), None, protection)
