"""Steps of a job as its replicas tell of them."""

from dataclasses import replace

from emucoll.faulttolerance.attempt import Attempt


def attempt_of(replicas: int, step: int, began_s: float, voted_s: float, **more: object) -> Attempt:
    """Of a step that all replicas did, with a view at once."""
    plain = Attempt(
        step=step,
        epoch=1,
        members=tuple((replica, 0) for replica in range(replicas)),
        committed=True,
        began_s=began_s,
        asked_s=began_s,
        viewed_s=began_s,
        voted_s=voted_s,
        reconfigure_s=0.0,
        heal_s=0.0,
        reduce_s=0.0,
        contributors=replicas,
        from_step=step,
        digest=b"",
    )
    return replace(plain, **more)  # type: ignore[arg-type]
