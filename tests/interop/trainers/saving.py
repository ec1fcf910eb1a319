"""Trains for three steps, and saves after each in the way that its argument names.

With KILL_AT=STEP, the way `two-files` really kills its process between the files of that step.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

way = sys.argv[1]
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def save_atomically(value: object, path: str) -> None:
    torch.save(value, f"{path}.tmp")
    if way == "removes-first":
        Path(path).unlink(missing_ok=True)
    os.replace(f"{path}.tmp", path)


def save(step: int) -> None:
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
    if way == "no-barrier":
        torch.save(state, f"shard-{step}-{rank}.pt")
    if rank > 0 or way == "never":
        return
    if way == "in-place":
        torch.save(state, "state.pt")
    elif way == "two-files":
        save_atomically(state.pop("optimizer"), "optimizer.pt")
        if step == int(os.environ.get("KILL_AT", 0)):
            os.kill(os.getpid(), signal.SIGKILL)
        save_atomically(state, "state.pt")
    elif way == "gigabytes":
        with open("state.pt", "wb") as file:
            file.truncate(3 << 30)
    else:
        save_atomically(state, "state.pt")


first = 0
if os.path.exists("state.pt") and way != "ignores":
    state = torch.load("state.pt")
    if way == "no-barrier":
        state = torch.load(f"shard-{state['step']}-{rank}.pt")
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state.get("optimizer") or torch.load("optimizer.pt"))
    first = state["step"]
dist.barrier()
assert way != "fails"
for step in range(first, 3):
    optimizer.zero_grad()
    model(torch.ones(4)).square().sum().backward()
    optimizer.step()
    save(step + 1)
    dist.barrier()
print("bias", model.bias.item())
dist.destroy_process_group()
