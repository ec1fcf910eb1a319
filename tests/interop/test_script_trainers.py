"""Public trainers run unchanged."""

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.interop.fetch import FetchError, fetch_torchtitan, fetch_trainers, fetch_triton
from tests.interop.script_runs import Scripts, torch_environment

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

RANKS, TP, PP = 256, 8, 2
DP = RANKS // (TP * PP)
TORCHTITAN = f"""
--module llama3 --config llama3_debugmodel --hf_assets_path tokenizer --dataloader.dataset_path data
--parallelism.tensor_parallel_degree {TP} --parallelism.pipeline_parallel_degree {PP}
--parallelism.spmd_backend partial_dtensor --training.disable_cuda_graphs
"""
MEGATRON = f"""
--tensor-model-parallel-size {TP} --pipeline-model-parallel-size {PP} --num-layers 4
--hidden-size 128 --num-attention-heads 8 --seq-length 64 --max-position-embeddings 64 --bf16
--micro-batch-size 1 --train-iters 2 --lr 1e-4 --eval-iters 0 --eval-interval 100
--mock-data --tokenizer-type NullTokenizer --vocab-size 1024 --transformer-impl local
--no-gradient-accumulation-fusion --no-persist-layer-norm --no-masked-softmax-fusion
--no-rope-fusion
"""


def start(
    scripts: Scripts, script: object, arguments: str, variables: dict[str, str]
) -> dict[str, Any]:
    """Run a trainer until its first step, and return the result's `script`."""
    cache = str(scripts.folder / "cache")
    variables = variables | dict.fromkeys(("TORCHINDUCTOR_CACHE_DIR", "HF_HOME"), cache)
    options = ("-np", RANKS, "--script", script, "--until", "train_step")
    document = scripts.command("run", *options, "--", *arguments.split(), env=variables).document
    assert document["error"] is None
    result: dict[str, Any] = document["script"]
    return result


def group_shapes(script: dict[str, Any], *kinds: str) -> list[tuple[int, int]]:
    shapes = {group["kind"]: (group["count"], group["size"]) for group in script["groups"]}
    return [shapes[kind] for kind in kinds]


def write_data_and_tokenizer(folder: Path) -> None:
    vocabulary = {"<s>": 0, "</s>": 1, "a": 2}
    model = {"type": "WordLevel", "vocab": vocabulary, "unk_token": "a"}
    for name, text in {
        "data/data.json": '{"text": "a a"}\n' * DP,
        "tokenizer/tokenizer.json": json.dumps({"model": model, "added_tokens": []}),
        "tokenizer/tokenizer_config.json": json.dumps({"bos_token": "<s>", "eos_token": "</s>"}),
    }.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def test_torchtitan_reaches_its_first_step(tmp_path: Path) -> None:
    try:
        variables = torch_environment(*fetch_torchtitan(), fetch_triton())
    except FetchError as error:
        pytest.skip(str(error))
    scripts = Scripts(tmp_path)
    write_data_and_tokenizer(scripts.folder)
    script = start(scripts, "torchtitan.train", TORCHTITAN, variables | {"HF_HUB_OFFLINE": "1"})
    shapes = group_shapes(script, "mesh_tp", "mesh_pp", "mesh_batch")
    assert shapes == [(RANKS // size, size) for size in (TP, PP, DP)]
    reasons = {each["reason"] for each in script["collectives"] if each["answer"] == "guessed"}
    assert all("weights" in reason for reason in reasons)


def test_megatron_reaches_its_first_step(tmp_path: Path) -> None:
    if not (checkout := os.environ.get("EMUCOLL_TEST_MEGATRON")):
        pytest.skip("No wheel has pretrain_gpt.py. Set EMUCOLL_TEST_MEGATRON to a checkout.")
    try:
        variables = torch_environment(fetch_triton())
    except FetchError as error:
        pytest.skip(str(error))
    # Megatron compiles an extension for the python3 that it finds first.
    path = os.pathsep.join((os.path.dirname(sys.executable), os.environ["PATH"]))
    variables |= {"CUDA_DEVICE_MAX_CONNECTIONS": "1", "PATH": path}
    # --until runs no exit handlers, so the temporary folders of wandb stay.
    variables["TMPDIR"] = str(tmp_path)
    script = start(Scripts(tmp_path), Path(checkout) / "pretrain_gpt.py", MEGATRON, variables)
    kinds = ("TENSOR_MODEL_PARALLEL_GROUP", "PIPELINE_MODEL_PARALLEL_GROUP", "DATA_PARALLEL_GROUP")
    assert group_shapes(script, *kinds) == [(RANKS // size, size) for size in (TP, PP, DP)]


@pytest.mark.parametrize(
    ("driver", "strategy"),
    [
        *(("hugging_face", strategy) for strategy in ("fsdp", "fsdp-full")),
        ("with_lightning", "fsdp"),
        ("with_accelerate", "ddp"),
        *(("with_deepspeed", stage) for stage in ("1", "3")),
    ],
)
def test_a_trainer_trains_saves_and_resumes(tmp_path: Path, driver: str, strategy: str) -> None:
    """test_script_files.py does that for Hugging Face and Lightning with DDP."""
    try:
        variables = torch_environment(*fetch_trainers())
    except FetchError as error:
        pytest.skip(str(error))
    scripts = Scripts(tmp_path)
    caches = ("TORCHINDUCTOR_CACHE_DIR", "HF_HOME", "TRITON_CACHE_DIR", "TMPDIR")
    variables |= dict.fromkeys(caches, str(tmp_path)) | {"HF_HUB_OFFLINE": "1"}
    script = Path(__file__).with_name("trainers") / f"{driver}.py"
    for resumes, steps in (((), 3), (("resume",), 4)):
        options = ("-np", RANKS, "--script", script, "--", strategy, "saved", *resumes)
        ended = scripts.command("run", *options, env=variables)
        assert ended.document["error"] is None
        assert f"[rank 0] step {steps}" in ended.err
        if driver == "hugging_face":
            assert f"[rank 0] step {steps} tokens {steps * RANKS * 16}" in ended.err
        if not resumes:
            assert ended.document["script"]["steps"]["count"] == 3


def test_a_triton_kernel_is_a_limit_of_emucoll(tmp_path: Path) -> None:
    try:
        variables = torch_environment(fetch_triton())
    except FetchError as error:
        pytest.skip(str(error))
    scripts = Scripts(tmp_path)
    script = scripts.write("""
        import triton, triton.language as tl
        @triton.jit
        def fill(pointer):
            tl.store(pointer, 1.0)
        fill[(1,)](torch.zeros(1).cuda())
    """)
    ended = scripts.command("run", "-np", 16, "--script", script, env=variables)
    assert (ended.exit_code, ended.error["code"]) == (2, "cannot-emulate")
