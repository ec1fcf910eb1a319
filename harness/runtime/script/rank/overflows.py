"""Keeps the reductions that overflow because their group is large, unless the script notices.

Training in float16 lets its gradients overflow on purpose: a loss scaler finds the infinity, skips
the step and lowers its scale. So an overflow is excused once a test for infinity has found one.
"""

import math
from collections.abc import Callable
from typing import Any

import torch

from emucoll.harness.runtime.layer.interception import BuiltinStandIn
from emucoll.harness.runtime.script.messages import Stack
from emucoll.harness.runtime.script.rank import buffers
from emucoll.harness.runtime.script.rank.frames import transparent

_SCALERS_TEST = "_amp_foreach_non_finite_check_and_unscale_"
"""The operator of `GradScaler` and of Megatron. It answers in its second argument."""
_TESTS = (
    (torch, _SCALERS_TEST),
    *((owner, name) for owner in (torch, torch.Tensor, math) for name in ("isinf", "isfinite")),
)


class Overflows:
    """The one instance is `OVERFLOWS`."""

    def __init__(self) -> None:
        self._integers: set[Stack] = set()
        self._floats: set[Stack] = set()
        """Those since the script has last found an infinity."""
        self._is_watching = False

    @property
    def unnoticed(self) -> set[Stack]:
        """The reductions whose wrong results the script has gone on with."""
        return self._integers | self._floats

    def add(self, stack: Stack, dtype: Any) -> None:
        """Note that a reduction has overflowed."""
        if not dtype.is_floating_point:
            self._integers.add(stack)
            return
        self._floats.add(stack)
        # Hardly any script gets here, so the others keep PyTorch's own functions.
        if not self._is_watching:
            self._is_watching = True
            for owner, name in _TESTS:
                self._watch(owner, name)

    def _watch(self, owner: Any, name: str) -> None:
        test: Callable[..., Any] = getattr(owner, name)

        @transparent
        def test_and_note(*arguments: Any, **keywords: Any) -> Any:
            result = test(*arguments, **keywords)
            answer = arguments[1] if name == _SCALERS_TEST else result
            if self._floats and _contains(answer, name != "isfinite"):
                self._floats.clear()
            return result

        is_method = owner is torch.Tensor
        setattr(owner, name, test_and_note if is_method else BuiltinStandIn(test, test_and_note))


def _contains(answer: Any, wanted: bool) -> bool:
    """Return whether a test's answer has this truth value, without reading it for the script."""
    if isinstance(answer, bool):
        return answer == wanted
    if type(answer) is not torch.Tensor or answer.is_meta or answer.layout != torch.strided:
        return True  # a DTensor, for example, cannot be read here, so the script is not blamed
    with torch.utils._python_dispatch._disable_current_modes():
        return wanted in buffers.read([answer]).astype(bool)


OVERFLOWS = Overflows()
