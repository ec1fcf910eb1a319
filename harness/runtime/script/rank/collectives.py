"""Intercepts PyTorch's collective operators, and has the coordinator answer them.

Every collective passes through an operator of the namespace `c10d`, whether it was called from
Python, by DDP's C++ code or as a functional collective. The kernels here are registered for a
dispatch key that comes before the backends, in every thread.
"""

import functools
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from emucoll.harness.runtime.script.fit.search import HELD_OUT
from emucoll.harness.runtime.script.messages import MESSAGE_OPS, CollectiveCall, Grew, Reply, Trust
from emucoll.harness.runtime.script.rank import buffers, combine, placeholders, rules, transfers
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import NotEmulated, current_stack
from emucoll.harness.runtime.script.rank.groups import GROUPS, Group
from emucoll.harness.runtime.script.rank.kernels import THREAD
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.marks import (
    GPU_MEMORY,
    is_random,
    mark,
    storage_of,
    tensors_in,
    trust_of,
)
from emucoll.harness.runtime.script.rank.objects import CURRENT, EVENTS, GATHERS, ObjectCall
from emucoll.harness.runtime.script.rank.operators import OPERATORS, Collective, Tensors
from emucoll.harness.runtime.script.rank.overflows import OVERFLOWS
from emucoll.harness.runtime.script.rank.routes import (
    Route,
    connect_peers,
    find_route,
    note_connections,
)
from emucoll.harness.spec.script import MAX_REAL_RANKS

_KEY = torch._C.DispatchKey.BackendSelect
_LATER_KEYS = torch._C._dispatch_keyset_full_after(_KEY)
_LIBRARY = torch.library.Library("c10d", "IMPL")
_PROCESS_GROUP = "__torch__.torch.classes.c10d.ProcessGroup"
_BULK_ELEMENTS = 4096
"""A tensor with more floats than this, not counting zeros, holds weights or gradients."""
_FEW_ELEMENTS = 16
"""So few values may be a loss or a seed, even if they come from random numbers."""
_MANY_ELEMENTS = 256
_FROM_ROOT, _TO_ROOT = ("broadcast", "scatter"), ("gather", "reduce")


class _Exchange:
    """One call of an operator on this rank."""

    def __init__(self, group: Group, collective: Collective, route: Route, is_async: bool) -> None:
        self._group, self._collective, self._is_async = group, collective, is_async
        self._route = route
        self._size, self._within = len(group.members), CURRENT.call
        self._event = self._within.event if self._within else next(EVENTS)
        self._peer = None if collective.peer is None else int(group.members[collective.peer])
        self._stack = current_stack()

    def _count(self, inputs: Tensors, outputs: Tensors) -> int:
        """Return the number of elements in the largest buffer, which the root may have alone."""
        own = buffers.count_elements(inputs), buffers.count_elements(outputs)
        if self._collective.op in ("gather", "scatter"):
            return own[self._collective.op == "scatter"] * self._size
        return max(own)

    def _trust_of(self, inputs: Tensors) -> Trust:
        trusts = [*map(trust_of, inputs[:1] if self._within else inputs), Trust.EXACT]
        if THREAD.inputs is not None:
            trusts.append(THREAD.inputs.trust)
        return max(trusts)

    def _is_too_large(self, inputs: Tensors, outputs: Tensors) -> bool:
        """A gather of a few numbers from each rank is carried, however large the job makes it."""
        if self._within is not None or self._route.library != "nccl" or not (inputs or outputs):
            return False
        first, trust = (inputs or outputs)[0], self._trust_of(inputs)
        if (
            trust != Trust.PLACEHOLDER
            and buffers.count_elements(inputs or outputs) <= _MANY_ELEMENTS
        ):
            return False
        nbytes = self._count(inputs, outputs) * first.itemsize
        # The result of a functional collective is not counted as the GPU's yet.
        new_bytes = 0 if THREAD.inputs is None else nbytes
        return placeholders.is_too_large(nbytes, first.is_floating_point(), trust, new_bytes)

    def describe(self, inputs: Tensors, outputs: Tensors) -> CollectiveCall:
        """Return the request for one part, without its data."""
        group, collective, op = self._group, self._collective, self._collective.op
        first = next(iter(inputs or outputs), None)
        signature, nbytes = "", 0
        if first is not None:
            nbytes = sum(
                self._count(*part) * (part[0] or part[1])[0].itemsize for part in collective.parts
            )
            count = "" if op == "all_to_all" else f"{self._count(inputs, outputs):,} × "
            signature = f"{count}{first.dtype}".replace("torch.", "")
            signature += f", {collective.reduction}" if collective.reduction else ""
        tag = collective.tag if self._route.library == "gloo" else 0  # NCCL has no tags
        channel = (op, self._peer, tag) if op in MESSAGE_OPS else None
        trust = self._trust_of(inputs)
        if collective.reduction == "premul_sum" or trust == Trust.PLACEHOLDER:
            trust = Trust.GUESSED
        call = CollectiveCall(
            stack=self._stack,
            trust=trust,
            group=group.key,
            index=group.next_index(channel),
            op=op,
            label=self._within.name if self._within else op,
            event=self._event,
            backend=self._route.library,
            nbytes=nbytes,
            signature=signature,
            peer=self._peer,
            tag=tag,
            is_async=self._is_async,
            timeout_s=self._route.timeout_s,
        )
        call.guards_files = op == "barrier" and FILES.needs_more_ranks(self._stack)
        if op == "all_to_all":
            call.sent_bytes = self._bytes_by_member(inputs, collective.splits)
            call.expected_bytes = self._bytes_by_member(outputs, collective.output_splits)
        note_connections(call, group, self._route)
        return call

    def _bytes_by_member(self, tensors: Tensors, splits: list[int] | None) -> list[int]:
        if splits is not None:
            return [count * tensors[0].itemsize for count in splits]
        if len(tensors) == 1:
            return [tensors[0].nbytes // self._size]
        return [tensor.nbytes for tensor in tensors]

    def announce(self) -> None:
        """Let the coordinator record and compare a call that the real gloo will carry."""
        call = self.describe(*self._collective.parts[0])
        call.is_carried, call.awaits_reply = True, not self._is_async
        transfers.ask(call)

    def emulate(self) -> Any:
        """Carry out the call, and return its `Work`."""
        collective = self._collective
        if collective.op in MESSAGE_OPS:
            return self._post_message(*collective.parts[0])
        for inputs, outputs in collective.parts:
            if self._within is not None and self._within.name in GATHERS:
                self._gather_objects(self._within, inputs, outputs)
            else:
                self._exchange_tensors(inputs, outputs)
        return transfers.finished([tensor for _, outputs in collective.parts for tensor in outputs])

    def _post_message(self, inputs: Tensors, outputs: Tensors) -> Any:
        call = self.describe(inputs, outputs)
        call.is_skipped = self._is_too_large(inputs, outputs)
        if inputs:
            if not call.is_skipped:
                call.payload = buffers.read(inputs)
                call.is_bulk = _is_bulk(call.payload, inputs)
            return transfers.post(call, deliver=None)

        def deliver(reply: Reply) -> None:
            with torch.utils._python_dispatch._disable_current_modes():
                if call.is_skipped or reply.is_skipped:
                    _mark_as_placeholders(outputs, keeps_values=False)
                else:
                    self._deliver(call, reply, buffers.read(outputs), outputs)

        return transfers.post(call, deliver)

    def _exchange_tensors(self, inputs: Tensors, outputs: Tensors) -> None:
        call, is_root = self.describe(inputs, outputs), self._peer == LINK.rank
        if call.op == "barrier":
            transfers.ask(call)
            return
        contributes = is_root or call.op not in _FROM_ROOT
        receives = not is_root if call.op == "broadcast" else is_root or call.op not in _TO_ROOT
        is_in_place = call.op in ("all_reduce", "reduce", "broadcast")
        if self._is_too_large(inputs, outputs):
            call.is_skipped = True
            transfers.ask(call)
            if receives:
                _mark_as_placeholders(outputs, is_in_place)
            return
        # Without a model, the root's data is guessed to be what the buffer holds already.
        own = buffers.read(inputs if contributes else outputs)
        call.is_bulk = _is_bulk(own, inputs)
        is_needless = call.is_bulk and self._size > MAX_REAL_RANKS and self._peer is None
        call.payload = own if contributes and not is_needless else None
        self._find_columns(call, inputs, outputs)
        reply = transfers.ask(call)
        has_placeholders = contributes and self._trust_of(inputs) == Trust.PLACEHOLDER
        if reply.is_skipped:
            _mark_as_placeholders(outputs if receives else [], is_in_place)
        elif is_root or call.op not in _TO_ROOT:
            reply.trust = Trust.PLACEHOLDER if has_placeholders else reply.trust
            self._deliver(call, reply, own, outputs)

    def _find_columns(self, call: CollectiveCall, inputs: Tensors, outputs: Tensors) -> None:
        """Set the part of each contribution that this rank receives."""
        size, position = self._size, self._group.position
        sent, received = buffers.count_elements(inputs), buffers.count_elements(outputs)
        lists = outputs if call.op in ("all_gather", "gather") else inputs
        splits = self._collective.splits or [tensor.numel() for tensor in lists]
        if len(splits) == size and len(set(splits)) > 1:
            call.splits, start = splits, sum(splits[:position])
            if call.op == "reduce_scatter":
                call.columns = slice(start, start + received)
        elif call.op in ("scatter", "reduce_scatter", "all_to_all"):
            block = sent // size if call.op == "all_to_all" else received
            call.columns = slice(position * block, (position + 1) * block)

    def _deliver(self, call: CollectiveCall, reply: Reply, own: Any, outputs: Tensors) -> None:
        """Write the answer into the outputs."""
        members, columns = self._group.members, call.columns
        if call.op in (*_FROM_ROOT, "recv"):
            members = np.array([*reply.known] if reply.known else [int(call.peer or 0)])
            columns = columns if reply.model is not None else None
            if call.op != "broadcast" and call.peer != LINK.rank and own.dtype.kind == "f":
                own = np.zeros_like(own)  # such a buffer is usually new, and may hold NaN
        elif (
            call.splits is not None
            and len(reply.known) < self._size
            and call.op != "reduce_scatter"
        ):
            own = own[: max(1, len(own) // self._size)]
        contributions = combine.Tensors(reply, members, own, columns)
        reduction = self._collective.reduction
        values = contributions.reduced(reduction) if reduction else contributions.concatenated()
        trust = reply.trust
        if call.op == "recv" and reply.known and len(values) < len(own):
            values = np.concatenate([values, buffers.read(outputs)[len(values) :]])
        elif reduction and buffers.overflows(values, outputs[0].dtype):
            if _overflows_by_size(call, reply, contributions, reduction, outputs[0].dtype):
                OVERFLOWS.add(self._stack, outputs[0].dtype)
                LINK.overflow = LINK.overflow or self._stack
            if trust < Trust.GUESSED:
                # The few ranks that a fitted rule may have missed would not prevent this.
                trust, LINK.overflow = Trust.EXACT, LINK.overflow or self._stack
        buffers.write(outputs, values, trust)
        if self._within is not None:
            LINK.has_read(trust)

    def _gather_objects(self, within: ObjectCall, inputs: Tensors, outputs: Tensors) -> None:
        """The ranks gather the sizes of their pickles, and then the padded pickles."""
        if within.gathered is None:
            call = self.describe(inputs, outputs)
            call.op, call.signature = within.name, ""
            call.payload = own = buffers.read([within.pickled]).tobytes()
            if within.name == "gather_object":
                position = within.arguments.get("group_dst")
                root = within.arguments.get("dst") or 0
                call.peer = root if position is None else int(self._group.members[position])
            predict, CURRENT.predict = CURRENT.predict, None
            call.needs_no_rule, CURRENT.needs_no_rule = CURRENT.needs_no_rule, False
            call.predicted = predict and predict()
            reply = transfers.ask(call)
            within.gathered = combine.Objects(reply, self._group.members, own)
            buffers.write(outputs, within.gathered.sizes(), Trust.EXACT)
            if call.peer in (None, LINK.rank):
                LINK.has_read(reply.trust)
            return
        padded_bytes = inputs[0].nbytes
        is_to_root = within.name == "gather_object"
        connects = is_to_root and connect_peers(self._group, self._route, "gather", self._peer)
        LINK.send(Grew(self._event, padded_bytes * self._size, connects))
        if not outputs:
            return
        if self._route.gpu is not None:
            GPU_MEMORY.add(padded_bytes * self._size, self._route.gpu)
            GPU_MEMORY.add(-padded_bytes * self._size, self._route.gpu)
        buffer = memoryview(buffers.as_numpy(buffers.as_one(outputs)[0]))
        for position, blob in enumerate(within.gathered):
            buffer[position * padded_bytes : position * padded_bytes + len(blob)] = blob


def _overflows_by_size(
    call: CollectiveCall, reply: Reply, contributions: combine.Tensors, reduction: str, dtype: Any
) -> bool:
    """Return whether a reduction is known to overflow only because its group is so large."""
    if not reply.known or call.trust >= Trust.GUESSED:
        return False
    values = contributions.reduced(reduction)
    if reply.trust >= Trust.GUESSED:
        if len(reply.known) <= HELD_OUT:
            return False
        # A count that travels with gradients is no guess, although they are.
        values = values[contributions.are_alike()]
    # What a few ranks overflow already, as a checksum does, the script's author has seen.
    among_few = contributions.of_real_ranks().reduced(reduction)
    return buffers.overflows(values, dtype) and not buffers.overflows(among_few, dtype)


def _mark_as_placeholders(tensors: Tensors, keeps_values: bool) -> None:
    """A buffer that the script has not filled may hold NaN."""
    for tensor in tensors:
        if not keeps_values:
            placeholders.discard(tensor)
        mark(storage_of(tensor), trust=Trust.PLACEHOLDER)


def _is_bulk(own: Any, inputs: Tensors) -> bool:
    if own.dtype.kind == "f" and int(np.count_nonzero(own)) > _BULK_ELEMENTS:
        return True
    has_random_input = THREAD.inputs is not None and THREAD.inputs.is_random
    # This is a small shard of weights, or a mask of them.
    return len(own) > _FEW_ELEMENTS and (has_random_input or any(map(is_random, inputs[:1])))


def _kernel(operator: Any, place: int, keys: Any, *arguments: Any, **keywords: Any) -> Any:
    """`place` is the position of the process group among the arguments."""
    schema = operator._schema
    names = [argument.name for argument in schema.arguments]
    group = GROUPS.by_name.get(dist.ProcessGroup.unbox(arguments[place]).group_name)
    if group is None or any(tensor.is_meta for tensor in list(tensors_in(arguments[:1]))[:1]):
        # This is what the backend "fake" does.
        return operator.redispatch(keys & _LATER_KEYS, *arguments, **keywords)
    name = operator.__name__.removesuffix(".default")
    if (describe := OPERATORS.get(name)) is None:
        raise NotEmulated(f"The collective operator {operator} is not emulated.")
    collective, given = describe(*arguments), dict(zip(names, arguments, strict=False))
    route, size = find_route(group, collective, given), len(group.members)
    if route.library == "gloo":
        collective = rules.as_gloo_divides(collective, size)
    rules.check(route.library, name, collective, size)
    # An argument that has its default is left out, and that of `async_op` is True.
    exchange = _Exchange(group, collective, route, given.get("async_op", "async_op" in names))
    if group.gloo is None or not rules.can_gloo_carry(name, collective, size):
        work = exchange.emulate().boxed()
        return (None, work, (arguments[0], work))[len(schema.returns)]
    exchange.announce()
    try:
        on_gloo = (*arguments[:place], group.gloo.boxed(), *arguments[place + 1 :])
        return operator.redispatch(keys & _LATER_KEYS, *on_gloo)
    except RuntimeError as error:
        if route.library == "gloo":
            raise
        raise NotEmulated(f"--real all runs on gloo, which cannot do this: {error}") from error


def install() -> None:
    """Register a kernel for each operator that takes a process group. That includes the unknown
    ones, which the fake backend would otherwise answer.
    """
    for full_name in torch._C._dispatch_get_all_op_names():
        if full_name.startswith("c10d::"):
            name, _, overload = full_name.removeprefix("c10d::").partition(".")
            operator = getattr(getattr(torch.ops.c10d, name), overload or "default")
            types = [str(argument.type) for argument in operator._schema.arguments]
            if _PROCESS_GROUP in types:
                kernel = functools.partial(_kernel, operator, types.index(_PROCESS_GROUP))
                _LIBRARY.impl(operator, kernel, _KEY.name, with_keyset=True)
