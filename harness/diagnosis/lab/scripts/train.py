"""The training script of the lab's torchrun jobs. The lab runs a copy in a private folder. It
imports nothing of emucoll, and its folder is no package, since emucoll does not need PyTorch.

It prints only what an ordinary script prints. What is to go wrong comes from `plan.json` in the
working directory, and files there tell the lab what has happened. It uses neither an optimizer nor
DistributedDataParallel, whose imports would double the CPU time of a job.
"""

import ctypes
import http.client
import json
import logging
import os
import resource
import signal
import socket
import sys
import threading
import time
import warnings
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.elastic.multiprocessing.errors import record

BATCH_SIZE, FEATURES = 4, 16
log = logging.getLogger("train")


class Samples:
    """A data set of random samples. Reading the one at `bad_index` fails."""

    def __init__(self, trainer: Trainer, bad_index: int) -> None:
        self._trainer, self._bad_index = trainer, bad_index

    def __len__(self) -> int:
        return int(self._trainer.plan["steps"]) * BATCH_SIZE

    def __getitem__(self, index: int) -> Any:
        if index == self._bad_index:
            if self._trainer.is_due("dataloader-exception"):
                json.loads('{"text": "a record that was cut o')
            if self._trainer.is_due("dataloader-killed"):
                os.kill(os.getpid(), signal.SIGKILL)
        return torch.randn(FEATURES).tolist()


class Trainer:
    """One rank of a small data-parallel job."""

    def __init__(self) -> None:
        self.plan = json.loads(Path("plan.json").read_text())
        self.rank, self.nranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self.timeout = timedelta(seconds=self.plan["timeout_s"])
        self.model = torch.nn.Linear(FEATURES, FEATURES)
        self.pair = None
        self._dump_lock = threading.Lock()

    def is_due(self, fault: str, step: int | None = None) -> bool:
        """Return whether this rank is to commit `fault` now, and if so, tell the lab."""
        planned = (self.plan["fault"], self.plan["culprit"])
        if planned != (fault, self.rank) or step not in (None, self.plan["fault_step"]):
            return False
        Path("planted").touch()
        return True

    def has_noise(self, name: str) -> bool:
        """Return whether this rank is to cause the harmless message `name`."""
        return self.rank in self.plan["noise"].get(name, ())

    def dump(self) -> None:
        """Write the flight recorder's dump, which gloo never does by itself."""
        with self._dump_lock:
            if "dump_prefix" not in self.plan:  # SIGTERM must not cut a second dump short
                return
            # To resolve stack traces, PyTorch would import its compiler for seconds.
            trace = torch._C._distributed_c10d._dump_fr_trace(includeStackTraces=False)
            Path(f"{self.plan.pop('dump_prefix')}{self.rank}").write_bytes(trace)

    def dump_on_sigterm(self) -> None:
        """Dump when torchrun stops this rank, and then die of its signal as usual. That takes a
        thread, since Python runs no handler while the main thread waits in a collective.
        """
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.signal(signal.SIGTERM, lambda *_: None)
        signal.set_wakeup_fd(writer)

        def watch() -> None:
            while os.read(reader, 1)[0] != signal.SIGTERM:
                pass
            self.dump()
            # Python's own function works only in the main thread.
            ctypes.CDLL(None).signal(signal.SIGTERM, None)
            signal.raise_signal(signal.SIGTERM)

        threading.Thread(target=watch, daemon=True).start()

    def wait_for_imports(self) -> None:
        """Wait until all ranks have imported PyTorch, so that the job's timeout can be short."""
        Path(f"ready.{self.rank}").touch()
        deadline = time.monotonic() + self.plan["start_timeout_s"]
        while len(list(Path().glob("ready.*"))) < self.nranks:
            if time.monotonic() > deadline:
                raise TimeoutError("the other ranks have not started")
            time.sleep(0.05)

    def set_up(self) -> None:
        """Read the configuration, and join the process groups."""
        if self.has_noise("printed-config"):
            log.info("config: timeout=%s, on_error=abort, max_failures=3", self.timeout)
            log.info("env: TORCH_NCCL_ASYNC_ERROR_HANDLING=1 NCCL_IB_TIMEOUT=22")
        if self.has_noise("retried-download"):
            self.download_vocabulary()
        if self.is_due("exception-before-init"):
            Path("data/tokenizer.json").read_text()
        if self.is_due("never-initializes"):
            threading.Event().wait()
        dist.init_process_group("gloo", timeout=self.timeout)
        if self.plan["has_pairs"]:
            self.pair, _ = dist.new_subgroups(2, timeout=self.timeout)
        for parameter in self.model.parameters():
            dist.broadcast(parameter.data, src=0)
        log.info("initialized the process group")

    def download_vocabulary(self) -> None:
        """Try twice to reach a server that is down, and do without it."""
        with socket.socket() as server:
            server.bind(("127.0.0.1", 0))  # it never listens, and so refuses connections
            host, port = server.getsockname()
            for attempt in (1, 2):
                try:
                    http.client.HTTPConnection(host, port, timeout=5).connect()
                except OSError as error:
                    log.warning("download failed: %r. Retrying [%d/2]", error, attempt)
        log.info("using the cached vocabulary")

    def batches(self) -> Any:
        """Return the batches of all steps."""
        samples = Samples(self, bad_index=self.plan["fault_step"] * BATCH_SIZE)
        options = {"num_workers": 1, "multiprocessing_context": "fork"}
        if not self.plan["has_loader_worker"]:
            options = {}
        # A worker sends tensors through a Unix socket, for which TMPDIR may be too long a path.
        loader = torch.utils.data.DataLoader(samples, BATCH_SIZE, collate_fn=list, **options)
        return map(torch.tensor, loader)

    def train(self) -> None:
        """Run all steps."""
        for step, batch in enumerate(self.batches()):
            if self.is_due("early-exit", step):  # as with a shorter shard of the data
                return
            loss = self.forward(step, batch)
            if self.is_due("skipped-collective", step):  # as after a loss that is not finite
                continue
            loss.backward()
            self.update(step)
            self.report(step, loss.item())
        if self.plan["fault"] == "monitored-barrier":
            if self.is_due("monitored-barrier"):
                threading.Event().wait()
            dist.monitored_barrier(timeout=self.timeout / 2)
        dist.barrier()
        log.info("training finished")

    def forward(self, step: int, batch: Any) -> Any:
        """Return the loss of a batch."""
        self.preprocess(step)
        if self.is_due("exception", step):
            batch = batch[:, 1:]
        hidden = self.model(batch)
        if self.plan["has_ring"]:
            sends = []
            if not self.is_due("missing-send", step):
                sends.append(dist.isend(hidden.detach(), (self.rank + 1) % self.nranks))
            dist.recv(torch.empty_like(hidden), (self.rank - 1) % self.nranks)
            for send in sends:
                send.wait()
        if self.pair is not None:
            if self.is_due("subgroup-hang", step):
                threading.Event().wait()
            dist.all_reduce(hidden.detach().clone(), group=self.pair)
        return hidden.square().mean()

    def preprocess(self, step: int) -> None:
        """Stand for the code of a step that does not communicate, and may crash or block."""
        if self.is_due("chained-exception", step):
            try:
                self.model.state_dict()["lm_head.weight"]
            except KeyError as error:
                raise RuntimeError("cannot tie the embeddings") from error
        if self.is_due("out-of-memory", step):
            torch.empty(1 << 48)  # more than the address space, so no memory is touched
        if self.is_due("sigkill", step):
            os.kill(os.getpid(), signal.SIGKILL)
        if self.is_due("segfault", step):
            ctypes.string_at(0)
        if self.is_due("abort", step):
            os.abort()
        if self.is_due("exit-code", step):
            sys.exit(3)
        if self.is_due("deadlock", step):
            threading.Event().wait()
        if self.is_due("sigstop", step):
            os.kill(os.getpid(), signal.SIGSTOP)

    def update(self, step: int) -> None:
        """Average the gradients over all ranks, and apply them."""
        gradients = torch.cat([parameter.grad.flatten() for parameter in self.model.parameters()])
        if self.is_due("other-size", step):  # as with a parameter that this rank has not used
            gradients = gradients[:-FEATURES]
        if self.is_due("other-collective", step):
            dist.broadcast(gradients, src=0)
        dist.all_reduce(gradients)
        weight = self.model.weight.data
        weight -= 0.01 * gradients[: weight.numel()].view_as(weight) / self.nranks
        self.model.zero_grad()

    def report(self, step: int, loss: float) -> None:
        """Log the progress, and the harmless messages of the plan."""
        if self.rank == 0:
            sys.stdout.write(f"step {step}: loss {loss:.4f}\n")
        if self.has_noise("metrics"):
            log.info("step %d: top1_error=%.3f timeouts=0 failed_samples=0", step, loss)
        if step == 0 and self.has_noise("warnings"):
            torch.tensor(self.model.bias)  # PyTorch answers with a UserWarning
            warnings.warn("`lr_decay` is deprecated and will raise an error", FutureWarning, 1)
        if step == 1 and self.has_noise("caught-exception"):
            try:
                Path("metrics/events.jsonl").write_text(f"{loss}\n")
            except OSError:
                log.exception("could not save the metrics")


def main() -> None:
    """Run one rank."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    log.setLevel(logging.INFO)
    trainer = Trainer()
    trainer.dump_on_sigterm()
    try:
        trainer.wait_for_imports()
        trainer.set_up()
        trainer.train()
    except Exception:
        if not Path("planted").exists():
            Path("unplanned").touch()
        raise
    finally:
        trainer.dump()
    if not trainer.has_noise("no-destroy"):
        dist.destroy_process_group()


if __name__ == "__main__":
    if json.loads(Path("plan.json").read_text())["records_errors"]:
        record(main)()
    else:
        main()
