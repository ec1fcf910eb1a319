"""Saves a profile's result in its directory, whether the profile ends well or not."""

import contextlib
import os
from collections.abc import Iterator

from emucoll.errors import ErrorCode, HarnessError, UsageError
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.failures import error_from_exception
from emucoll.harness.results.file_names import RESULT_FILE, RUN_FOLDER
from emucoll.harness.results.saving import try_save
from emucoll.harness.results.schema import RunError, RunFailed
from emucoll.harness.results.storage import prepare_directory, save_file
from emucoll.harness.scaling.profile.schema import ProfileResult


@contextlib.contextmanager
def keep_result(result: ProfileResult, out: str | None) -> Iterator[None]:
    """Give `result` the error that ends the block, if any, and then write it to the directory
    `out`. An earlier result there is set aside first. Raises UsageError.
    """
    if out is not None:
        prepare_directory(out)
    try:
        yield
    except KeyboardInterrupt:
        saved = "this result has what was measured until then" if result.figures else None
        result.error = RunError(code=ErrorCode.INTERRUPTED, what="interrupted", next=saved)
        raise
    except RunFailed as error:
        result.error = error.result.error
        raise
    except (UsageError, HarnessError) as error:
        result.error = error_from_exception(error)
        raise
    finally:
        if out is not None:
            # Remove the folder for the recorded run if it is still empty; otherwise rmdir fails.
            with contextlib.suppress(OSError):
                os.rmdir(os.path.join(out, RUN_FOLDER))
            path = os.path.join(out, RESULT_FILE)
            try_save(result, lambda: save_file(to_json(result), path))
