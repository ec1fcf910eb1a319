"""Resumes from the latest checkpoint in `out`, and saves after every step until STEPS. Only the
latest checkpoints are kept. Usage: hugging-face|lightning|dcp STEPS

It prints the step and the sum of the weights, as it has loaded them and as it leaves them.
"""

import os
import shutil
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

kind, steps = sys.argv[1], int(sys.argv[2])
has_gpu, rank = torch.cuda.is_available(), int(os.environ["RANK"])


def show(when: str, step: int, weights: Any) -> None:
    if rank == 0:
        total = sum(weight.detach().double().sum().item() for weight in weights)
        print(f"{when} at step {step} with weights {total}")


def hugging_face() -> None:
    import tokenizers
    import transformers
    from transformers.trainer_utils import get_last_checkpoint

    class Show(transformers.TrainerCallback):
        def on_train_begin(self, _arguments: Any, state: Any, *_: Any, **parts: Any) -> None:
            show("began", state.global_step, parts["model"].parameters())

    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 4}
    config = transformers.LlamaConfig(vocab_size=128, num_hidden_layers=1, **sizes)
    options = {"save_steps": 1, "save_total_limit": 1, "per_device_train_batch_size": 1}
    arguments = transformers.TrainingArguments(
        "out", max_steps=steps, use_cpu=not has_gpu, disable_tqdm=True, **options
    )
    # The tokenizer and the weights are saved by native code.
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0}, unk_token="a"))
    trainer = transformers.Trainer(
        transformers.LlamaForCausalLM(config),
        arguments,
        train_dataset=[{"input_ids": torch.arange(16), "labels": torch.arange(16)}] * 4096,
        data_collator=transformers.default_data_collator,
        processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=words),
        callbacks=[Show()],
    )
    trainer.train(resume_from_checkpoint=os.path.isdir("out") and get_last_checkpoint("out"))
    show("ended", trainer.state.global_step, trainer.model.parameters())


def with_lightning() -> None:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(32, 2)

        def on_train_start(self) -> None:
            show("began", self.global_step, self.parameters())

        def training_step(self, batch: Any) -> Any:
            return self.layer(batch).square().mean()

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="gpu" if has_gpu else "cpu",
        devices=devices,
        num_nodes=int(os.environ["WORLD_SIZE"]) // devices,
        strategy="ddp",
        max_steps=steps,
        callbacks=[ModelCheckpoint("out", every_n_train_steps=1, save_last=True)],
        enable_progress_bar=False,
    )
    trainer.fit(
        model := Model(), torch.utils.data.DataLoader(torch.ones(4096, 32)), ckpt_path="last"
    )
    show("ended", trainer.global_step, model.parameters())


def distributed_checkpoint() -> None:
    import torch.distributed.checkpoint as dcp
    from torch.distributed.tensor import Shard, zeros

    mesh = dist.init_device_mesh("cuda" if has_gpu else "cpu", (int(os.environ["WORLD_SIZE"]),))
    state = {"weight": zeros((256, 8), device_mesh=mesh, placements=[Shard(0)])}
    latest, first = Path("out/latest"), 0
    if latest.exists():
        dcp.load(state, checkpoint_id=f"out/{latest.read_text()}")
        first = torch.load(f"out/{latest.read_text()}/trainer.pt")["step"]
    show("began", first, [state["weight"].to_local()])
    for step in range(first + 1, steps + 1):
        state["weight"].to_local().add_(torch.rand(8).to(mesh.device_type))
        dcp.save(state, checkpoint_id=f"out/step-{step}")
        if rank == 0:
            torch.save({"step": step}, f"out/step-{step}/trainer.pt")
            latest.write_text(f"step-{step}")
            shutil.rmtree(f"out/step-{step - 1}", ignore_errors=True)
        dist.barrier()
    show("ended", steps, [state["weight"].to_local()])


{"hugging-face": hugging_face, "lightning": with_lightning, "dcp": distributed_checkpoint}[kind]()
if dist.is_initialized():
    dist.destroy_process_group()
if not has_gpu:  # in a real job, a thread of gloo sometimes aborts while Python shuts down
    sys.stdout.flush()
    os._exit(0)
