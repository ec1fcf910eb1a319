"""Works out what absent ranks would report after writing their part of a distributed checkpoint.

No rule of the rank gives that, because the coordinator of the checkpoint deals replicated shards
out by their sizes. But it has sent each rank its plan, so it can run PyTorch's writer on that plan
and count the bytes. The real ranks' reports then confirm the prediction, or refute it.
"""

import copy
import dataclasses
import functools
import io
import os
import pickle
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import ModuleType, SimpleNamespace
from typing import Any

import torch

from emucoll.harness.runtime.script.rank.checkpoint_reads import keep_copies
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import transparent
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.objects import CURRENT

_MAX_REPLAYED_BYTES = 8 << 30


class _Counter(io.RawIOBase):
    """A file that keeps nothing but its length."""

    def __init__(self) -> None:
        self._length = 0

    def write(self, data: Any) -> int:
        self._length += (nbytes := memoryview(data).nbytes)
        return nbytes

    def tell(self) -> int:
        return self._length


@contextmanager
def _count_only(*_arguments: object) -> Iterator[_Counter]:
    yield _Counter()


class _Replay:
    """Runs a writer once for each different list of shapes."""

    def __init__(self, writer: Any, planner: Any) -> None:
        self._writer, self._planner = copy.copy(writer), planner
        self._writer.fs = SimpleNamespace(
            concat_path=writer.fs.concat_path, create_stream=_count_only
        )
        self._writer.sync_files = False
        self._templates: dict[tuple[object, ...], list[tuple[int, Any, str]]] = {}
        self._replayed_bytes = 0

    def resolve_data(self, item: Any) -> Any:
        """Stand in for the planner, which has only this rank's shards."""
        if (data := item.tensor_data) is None:
            return self._planner.resolve_data(item)
        tensor = torch.empty(data.chunk.sizes, dtype=data.properties.dtype, device="cpu")
        self._replayed_bytes += tensor.nbytes
        if self._replayed_bytes > _MAX_REPLAYED_BYTES:
            raise MemoryError
        return tensor

    def results(self, plan: Any) -> list[Any]:
        """Return what the writer would return for a plan."""
        prefix, items = plan.storage_data.prefix, plan.items
        shapes = tuple(
            (data.chunk.sizes, data.properties.dtype)
            if (data := item.tensor_data)
            else item.index.fqn
            for item in items
        )
        if shapes not in self._templates:
            places = {id(item.index): place for place, item in enumerate(items)}
            self._templates[shapes] = [
                (places[id(each.index)], each, each.storage_data.relative_path.removeprefix(prefix))
                for each in type(self._writer).write_data(self._writer, plan, self).wait()
            ]
        # The writer uses one string for all items of a file, and a pickle stores that only once.
        paths = {suffix: prefix + suffix for _, _, suffix in self._templates[shapes]}
        return [
            dataclasses.replace(
                result,
                index=items[place].index,
                storage_data=dataclasses.replace(result.storage_data, relative_path=paths[suffix]),
            )
            for place, result, suffix in self._templates[shapes]
        ]


def _predict(writer: Any, planner: Any, plans: list[Any]) -> list[bytes] | None:
    try:
        replay = _Replay(writer, planner)
        return [pickle.dumps(replay.results(plan)) for plan in plans]
    except Exception:  # a subclass of the writer or the planner may need anything
        return None


def _keep_copies(writer: Any, own_items: list[Any], plan: Any, planner: Any) -> None:
    written = {item.index for item in plan.items}
    others = [item for item in own_items if item.index not in written]
    # A subclass of the writer or the planner may need anything, and loading works without copies.
    with suppress(Exception):
        keep_copies(os.path.abspath(writer.path), others, planner)


def _count_for_job(results: list[list[Any]]) -> None:
    """The results say what every rank has written, which a few real ranks would not show."""
    if (use := FILES.latest_shard) is not None and not LINK.job.uses_gloo:
        nbytes = sum(result.size_in_bytes for of_rank in results for result in of_rank)
        use.job_written_bytes = (use.job_written_bytes or 0) + nbytes


def extend(module: ModuleType) -> None:
    """Extend the module's writer, once the script has imported it."""
    writer_type = module._FileSystemWriter
    prepare, write = writer_type.prepare_global_plan, writer_type.write_data
    prepare_own, finish = writer_type.prepare_local_plan, writer_type.finish
    plans_by_writer: dict[int, list[Any]] = {}
    items_by_writer: dict[int, list[Any]] = {}

    @transparent
    def prepare_own_and_keep(writer: Any, plan: Any) -> Any:
        items_by_writer[id(writer)] = list(plan.items)
        return prepare_own(writer, plan)

    @transparent
    def finish_and_count(writer: Any, metadata: Any, results: list[list[Any]]) -> None:
        _count_for_job(results)
        finish(writer, metadata, results)

    @transparent
    def prepare_and_keep(writer: Any, plans: list[Any]) -> Any:
        plans_by_writer[id(writer)] = plans = prepare(writer, plans)
        return plans

    @transparent
    def write_and_predict(writer: Any, plan: Any, planner: Any) -> Any:
        plans = plans_by_writer.pop(id(writer), [])
        if len(plans) > 1 and not LINK.job.uses_gloo:
            CURRENT.predict = functools.partial(_predict, writer, planner, plans)
        written = write(writer, plan, planner)
        own_items = items_by_writer.pop(id(writer), None)  # a replay has none
        if own_items is not None and not LINK.job.uses_gloo:
            _keep_copies(writer, own_items, plan, planner)
        return written

    writer_type.prepare_local_plan, writer_type.finish = prepare_own_and_keep, finish_and_count
    writer_type.prepare_global_plan, writer_type.write_data = prepare_and_keep, write_and_predict
    # That loader overlaps copies from the GPU, and sorts the tensors in a file by their size.
    module._OverlappingCpuLoader = lambda resolve, **_keywords: module._SerialCpuLoader(resolve)  # type: ignore[attr-defined]
