"""Distribute questions among helper processes: each idle helper takes the next one."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from queue import SimpleQueue
from typing import Any

from emucoll.harness.runtime.processes.helper import Helper


def ask_all(
    helpers: Sequence[Helper],
    questions: Sequence[object],
    patience_s: float,
    done: Callable[[int, Any], None],
) -> list[Any]:
    """Return the answers to all questions, in the order of the questions.

    `done` is called for each answer as it comes, with the number of answers so far and the answer.
    If it raises, all helpers are ended. So they are if a helper is lost, or takes longer than
    `patience_s` seconds for an answer (HarnessError).
    """
    idle: SimpleQueue[Helper] = SimpleQueue()
    for helper in helpers:
        idle.put(helper)

    def ask(question: object) -> Any:
        helper = idle.get()
        try:
            helper.send(question)
            return helper.receive(patience_s)
        finally:
            idle.put(helper)

    executor = ThreadPoolExecutor(len(helpers))  # one thread for each helper
    try:
        futures = [executor.submit(ask, question) for question in questions]
        for count, future in enumerate(as_completed(futures), start=1):
            done(count, future.result())
        return [future.result() for future in futures]
    except BaseException:
        executor.shutdown(wait=False, cancel_futures=True)
        for helper in helpers:
            helper.kill()  # so that no thread waits for it
        raise
    finally:
        executor.shutdown()
