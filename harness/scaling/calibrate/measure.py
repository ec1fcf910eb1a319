"""Runs a calibration: measures what the emulation costs on this machine, with runs of at most 1,024
ranks.

Everything is measured `repeat` times, interleaved: once all, then all again, so that a temporary
disturbance of the machine does not distort one value alone. The file is written after the last
measurement.
"""

import random
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from emucoll.errors import PreflightRefused, UsageError
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.formatting import as_sentence, join_words
from emucoll.harness.report.progress import Progress, Silent
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunFailed, RunWarning
from emucoll.harness.results.storage import check_file_writable, save_file
from emucoll.harness.runtime.external.libnccl import find_library
from emucoll.harness.runtime.preflight.choose_layout import explain_blocking_limits
from emucoll.harness.runtime.preflight.resource_usage import Costs
from emucoll.harness.runtime.processes.children import SourceAddresses
from emucoll.harness.runtime.processes.event_loop import LOOP, raise_descriptor_limit
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.runtime.tcp.layout import lay_out
from emucoll.harness.runtime.tcp.loopback import run
from emucoll.harness.scaling.calibrate.background_load import BackgroundLoad
from emucoll.harness.scaling.calibrate.costs import (
    MAX_SPREAD,
    Measurements,
    Range,
    cost_ranges,
    derive_costs,
    noisy_costs,
)
from emucoll.harness.scaling.calibrate.host_profile import (
    COSTS,
    HostMachine,
    as_toml,
    read_host,
    to_host_machine,
)
from emucoll.harness.scaling.calibrate.schema import (
    CalibratedValue,
    CalibrateResult,
    CalibrateSpec,
    check_spec,
)
from emucoll.harness.spec.profiles.loader import Value
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec

DEADLINE_S = 300.0
"""The seconds that each run, and each answer of a helper process, may take."""
MAX_SHARE_OF_OTHERS = 0.1
"""The share of the cores' time that other processes may take before the result has a warning."""


class Sizes(NamedTuple):
    """The sizes of what is measured. No run has more than 1,024 ranks: the costs serve to predict
    larger runs, so they must not be measured on them.
    """

    connections: int = 1000
    lockstep: int = 512
    lockstep_steps: int = 512
    peers: int = 512
    large: int = 64
    large_bytes: int = 65_536
    cut_through: int = 1024
    cut_through_few_steps: int = 64
    cut_through_steps: int = 512
    cut_through_bytes: int = 4096
    formation: int = 1024
    loop: int = 4096
    """The number of entries in the lists that one rank's loops walk through."""


def calibrate(
    spec: CalibrateSpec, progress: Progress, sizes: Sizes | None = None
) -> CalibrateResult:
    """Measure this machine's costs, write them to the file that `spec` names, and return them.
    Raises UsageError if something cannot be measured or written, RunFailed if a run fails, and
    HarnessError if a helper process is lost.
    """
    check_spec(spec)
    check_file_writable(spec.file)
    calibrator = Calibrator(sizes or Sizes())
    environment = read_environment(LOOP)
    background = BackgroundLoad()  # counts the CPU time of other processes from here on
    repeats = calibrator.measure_repeats(spec.repeat, progress)
    ranges = cost_ranges([derive_costs(repeat) for repeat in repeats])
    busy = _busy_warning(background.share(), ranges)
    methods = calibrator.describe_methods(spec.repeat)
    measured = {
        name: Value(cost.value, cost.low, cost.high, source=methods[name], why=methods[name])
        for name, cost in ranges.items()
    }
    machine = to_host_machine(environment)
    description = _describe_host(machine, spec.repeat, busy)
    save_file(as_toml(description, machine, measured).encode(), spec.file)
    return CalibrateResult(
        kind="measured",
        spec=spec,
        environment=environment,
        seed=calibrator.seed,
        ok=True,
        warnings=list(filter(None, (busy, calibrator.no_libnccl_warning))),
        file=spec.file,
        values=_read_back_costs(spec),
    )


def _read_back_costs(spec: CalibrateSpec) -> list[CalibratedValue]:
    """Return the costs as they are read back from the file, rounded like there."""
    return [
        CalibratedValue(
            name=name,
            value=cost.value,
            low=cost.low,
            high=cost.high,
            unit=COSTS[name].unit,
            source=cost.why,  # how it was measured
        )
        for name, cost in read_host(spec.file, spec.name).measured.items()
    ]


def _describe_host(machine: HostMachine, repeat: int, busy: RunWarning | None) -> str:
    """Return the description at the top of a host profile: the machine, and how it was calibrated.
    `busy` is the warning that other processes disturbed the calibration, if they did.
    """
    model = "" if machine.cpu_model is None else f"{machine.cpu_model}, "
    text = (
        f"{model}{machine.cores} cores, {machine.kernel}: measured by emucoll calibrate, "
        f"--repeat {repeat}"
    )
    return text if busy is None else f"{text}. The machine was busy. {busy.text}"


def _busy_warning(background_share: float, ranges: Mapping[str, Range]) -> RunWarning | None:
    """Return a warning if other processes used a large share of the cores during the calibration,
    or if the repeats differ so much that this is likely.
    """
    reasons = []
    if background_share > MAX_SHARE_OF_OTHERS:
        reasons.append(f"Other processes used {background_share:.0%} of the cores' time.")
    if noisy := noisy_costs(ranges):
        reasons.append(f"The repeats differ by more than {MAX_SPREAD:.0%} for {join_words(noisy)}.")
    if not reasons:
        return None
    text = f"{' '.join(reasons)} Calibrate again when nothing else is running, or raise --repeat."
    return RunWarning(code="busy", text=text)


# -- what is measured


PROGRESS_LABELS = {
    "lockstep": "messages around a ring",
    "both-ways": "messages around a ring both ways",
    "peers": "messages to many peers",
    "bytes": "large messages",
    "cut-through-few": "a pipelined ring with few steps",
    "cut-through": "a pipelined ring with many steps",
    "cut-through-bytes": "a pipelined ring with large blocks",
    "formation": "forming a ring through a store",
    "root": "forming a ring through a root",
    "libnccl": "the root of a real libnccl",
}
"""The text that progress shows for each run, by the run's purpose."""


class Calibrator:
    """The runs and helper processes of a calibration."""

    def __init__(self, sizes: Sizes) -> None:
        """Prepare the calibration's runs, without the one that needs a real libnccl if none is
        installed. Raises UsageError if they do not fit this machine's limits.
        """
        self._sizes = sizes
        self._specs = calibration_specs(sizes)
        self.no_libnccl_warning: RunWarning | None = None
        """The warning that no real root can be measured; None if one can."""
        self._libnccl_version = "libnccl"
        """The version of the real libnccl, once one has served a run."""
        try:
            find_library()
        except UsageError as error:
            self._skip_libnccl(str(error))
        for spec in self._specs.values():
            layout = lay_out(resolve(spec))
            if not layout.fits:
                raise PreflightRefused(explain_blocking_limits(layout))
        # Time no more connections than the descriptor limit allows. Each takes two descriptors on
        # the accepting side: its listener and itself.
        max_connections = (raise_descriptor_limit() - Costs().reserve_descriptors) // 2
        self._connection_count = max(1, min(sizes.connections, max_connections))

    @property
    def seed(self) -> int:
        """Return the seed from which the runs' records are made."""
        return self._specs["lockstep"].seed  # all runs have the same

    def measure_repeats(self, count: int, progress: Progress) -> list[Measurements]:
        """Measure everything `count` times. Raises RunFailed and HarnessError."""
        began, repeats = time.monotonic(), [Measurements() for _ in range(count)]
        for index, repeat in enumerate(repeats):
            # Listed anew for each repeat, since the run with libnccl is dropped if it fails.
            steps: list[tuple[str, Callable[[Measurements], None]]] = [
                ("connections", self._measure_connections),
                *((PROGRESS_LABELS[name], partial(self._make_run, name)) for name in self._specs),
                ("loops", self._measure_loops),
            ]
            for step, (label, measure) in enumerate(steps):
                done = (index + step / len(steps)) / count
                # Steps differ in length, so the time left is estimated only after a whole repeat.
                left_s = (time.monotonic() - began) * (1 - done) / done if index else None
                progress.step(
                    "calibrating", done, f"repeat {index + 1} of {count}: {label}", left_s
                )
                measure(repeat)
        return repeats

    def _measure_connections(self, repeat: Measurements) -> None:
        """Measure the CPU time of a loopback connection on both sides, each in a helper process
        with an IPv4 source address of its own.
        """
        addresses = SourceAddresses(random.Random())
        ipv4 = "4"
        module = "emucoll.harness.scaling.calibrate.connection_cost"
        try:
            with (
                Helper(module, "accept", addresses.take(ipv4), self._connection_count) as acceptor,
                Helper(module, "connect", addresses.take(ipv4)) as connector,
            ):
                connector.send(acceptor.receive(DEADLINE_S))  # the listeners' addresses
                # When it is done, each side reports its CPU seconds per connection.
                repeat.connect_s = float(connector.receive(DEADLINE_S))
                repeat.accept_s = float(acceptor.receive(DEADLINE_S))
        finally:
            addresses.release()

    def _make_run(self, name: str, repeat: Measurements) -> None:
        """Make the calibration run called `name`, and add its result to `repeat`. Raises RunFailed
        or UsageError if it fails. Only the run with a real libnccl is optional: if it fails, other
        than by Ctrl-C, it is skipped from then on.
        """
        try:
            result = run(self._specs[name], Silent())
        except UsageError as error:
            if name != "libnccl":
                raise
            self._skip_libnccl(str(error))
            return
        if result.ok:
            repeat.runs[name] = result
            if name == "libnccl":
                self._libnccl_version = result.servers["root"]  # the version that served
        elif name != "libnccl" or result.exit_code == INTERRUPTED or result.error is None:
            raise RunFailed(result)
        else:
            self._skip_libnccl(result.error.what)

    def _skip_libnccl(self, reason: str) -> None:
        """Drop the run with a real libnccl's root, and set a warning with the reason."""
        del self._specs["libnccl"]
        text = f"The cost root.check_in_libnccl was not measured. {as_sentence(reason)}"
        self.no_libnccl_warning = RunWarning(code="no-libnccl", text=text)

    def _measure_loops(self, repeat: Measurements) -> None:
        """Measure in a helper process the seconds of one iteration of each of NCCL's local loops
        over ranks, such as its check of the rings.
        """
        with Helper("emucoll.harness.scaling.calibrate.loop_cost", self._sizes.loop) as helper:
            repeat.iterations_s = helper.receive(DEADLINE_S)

    def describe_methods(self, repeats: int) -> dict[str, str]:
        """Return for each cost's name how it was measured: formula, workload and statistic."""
        sizes = self._sizes
        runs = {name: _describe_spec(spec) for name, spec in self._specs.items()}
        workloads = {
            "cpu.connect": f"{self._connection_count} connections",
            "cpu.accept": f"{self._connection_count} connections",
            "cpu.message": runs["lockstep"],
            "cpu.contention": runs["both-ways"],
            "cpu.byte": runs["bytes"],
            "cpu.peer": runs["peers"],
            "cpu.cut_through": runs["cut-through-few"],
            "cpu.cut_through_block": runs["cut-through"],
            "cpu.cut_through_byte": f"{runs['cut-through']}, and {sizes.cut_through_bytes} bytes",
            **dict.fromkeys(("cpu.rank", "store.request", "cores.used_forming"), runs["formation"]),
            "root.check_in": runs["root"],
            "root.check_in_libnccl": f"{self._libnccl_version}, {runs['root']}",
            "cores.used_gathering": runs["lockstep"],
        }
        # All costs that are not listed above are those of a rank's local loops.
        loop_workload = f"one rank, lists of {sizes.loop} entries"
        statistic = f"median of {repeats}, with the extremes as low and high"
        return {
            name: f"{cost.source}; {workloads.get(name, loop_workload)}; {statistic}"
            for name, cost in COSTS.items()
        }


def calibration_specs(sizes: Sizes) -> dict[str, Spec]:
    """Return the specs of a calibration's runs, by what each measures. The number of workers is
    left to the harness. They use the Python driver and not the compiled one, as do the runs whose
    times are later predicted from the costs.
    """

    def spec(nranks: int, steps: int | None, **overrides: str | int) -> Spec:
        """Return a run that stops its AllGather after `steps` steps; None runs all of them."""
        fields = {
            "allgather": "ring-pipelined",
            "record_bytes": 28,  # a rank's ring address
            "driver": "python",
            **overrides,
        }
        return Spec(nranks=nranks, steps=steps, deadline_s=DEADLINE_S, handshake_s=30.0, **fields)  # type: ignore[arg-type]

    lockstep_ranks, pipeline_ranks = sizes.lockstep, sizes.cut_through
    many_steps = sizes.cut_through_steps
    return {
        "lockstep": spec(lockstep_ranks, sizes.lockstep_steps, allgather="ring"),
        # A step in both directions sends twice the messages.
        "both-ways": spec(lockstep_ranks, sizes.lockstep_steps // 2, allgather="ring-bidir"),
        "peers": spec(sizes.peers, steps=None, allgather="bruck"),
        "bytes": spec(sizes.large, steps=None, allgather="ring", record_bytes=sizes.large_bytes),
        # The differences between these three give the pipelined ring's costs per block and byte.
        "cut-through-few": spec(pipeline_ranks, sizes.cut_through_few_steps),
        "cut-through": spec(pipeline_ranks, many_steps),
        "cut-through-bytes": spec(pipeline_ranks, many_steps, record_bytes=sizes.cut_through_bytes),
        # These measure ring formation, so their AllGather is cut short.
        "formation": spec(sizes.formation, steps=1),
        "root": spec(sizes.formation, steps=1, formation="nccl-root"),
        "libnccl": spec(sizes.formation, steps=1, formation="nccl-root", root="libnccl"),
    }


def _describe_spec(spec: Spec) -> str:
    """Return what a run does, as it is written on the command line."""
    steps = "all steps" if spec.steps is None else f"--steps {spec.steps}"
    return f"{spec.label}, -np {spec.nranks}, {steps}, {spec.record_bytes} bytes"
