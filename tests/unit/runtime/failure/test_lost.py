"""Who is blamed for a process that was lost."""

from emucoll.harness.runtime.failure.errors import explain_failure
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.processes.children import FORK_SERVER_NAME
from emucoll.harness.runtime.state_machine import ProcessLoss, Stage
from emucoll.harness.spec.run import Spec


def test_the_process_that_forks_the_others_is_no_store() -> None:
    outcome = Outcome(stage=Stage.FORMING, failure=ProcessLoss(FORK_SERVER_NAME, -9, ""))
    outcome.pids.update({"store": 11, FORK_SERVER_NAME: 10})
    error, exit_code = explain_failure(Spec(nranks=4), outcome)
    assert (error.what, exit_code) == ("the fork server was lost", 3)
    assert (error.peer, error.worker) == (None, None)
    assert error.evidence is not None
    assert "Its process 10 was ended by SIGKILL" in error.evidence
