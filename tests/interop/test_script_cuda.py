"""What a script can use of CUDA, and what is refused."""

from pathlib import Path

import pytest

from tests.interop.script_runs import Scripts

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]

BACKEND = "dist.group.WORLD._get_backend(torch.device(0))"


def test_start_up_code_sees_a_gpu(tmp_path: Path) -> None:
    options = ("--script", Path(__file__).with_name("cuda_script.py"), "--real-ranks", 9)
    document = Scripts(tmp_path).command("run", "-np", 16, *options).document
    assert document["error"] is None
    # The script's largest moment has a million numbers in both bfloat16 and float32.
    assert document["script"]["peak_gpu_bytes"] == 6 << 20


@pytest.mark.full
def test_the_operators_of_cuda_compute_what_those_of_the_cpu_do(tmp_path: Path) -> None:
    options = ("--script", Path(__file__).with_name("cuda_operators_script.py"), "--real-ranks", 9)
    assert Scripts(tmp_path).command("run", "-np", 16, *options).document["error"] is None


@pytest.mark.full
def test_a_large_model_trains_without_its_memory(tmp_path: Path) -> None:
    body = """
        import multiprocessing, resource; multiprocessing.set_start_method("fork")
        layers = (torch.nn.Linear(16384, 16384, bias=False, device="cuda") for _ in range(8))
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
        optimizer = torch.optim.AdamW(model.parameters())
        for data in torch.utils.data.DataLoader(torch.ones(128, 16384), 64, num_workers=1):
            loss = model(data.cuda()).square().mean()
            loss.backward()
            optimizer.step()
        assert loss.isfinite().item()
        assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss < 2 << 20  # KiB
    """
    document = Scripts(tmp_path).run(body, "--real-ranks", 9, np=16).document
    assert document["error"] is None
    # Eight weights of 1 GiB each have a gradient and two moments.
    assert document["script"]["peak_gpu_bytes"] > 32 << 30
    warnings = {warning["code"]: warning["text"] for warning in document["warnings"]}
    assert "train.py:12" in warnings["placeholder-values"]


LARGE = "large = torch.ones(1 << 15, 1 << 15, device='cuda'); "


@pytest.mark.full
@pytest.mark.parametrize(
    ("line", "exit_code", "named"),
    [
        ("assert torch.ones(10**8, device='cuda').max().item() == 1", 0, None),
        ("assert not torch.zeros(75 << 30, dtype=torch.uint8, device='cuda')[-1]", 0, None),
        (LARGE + "assert large.sum().item() == 2**30", 4, "At train.py:4, the script read a place"),
        (LARGE + "assert large.isfinite().all() and not large.isnan().any()", 0, None),
        (LARGE + "copies = [large.cpu() for _ in range(99)]", 1, "limits.host_memory"),
        ("assert 'CUDA_VISIBLE_DEVICES' not in os.environ", 0, None),
        (LARGE + "large @ large[1:]", 1, "cannot be multiplied"),
        (LARGE + "large @ large.bfloat16()", 1, "same dtype"),
        (LARGE + "torch.embedding(large, torch.tensor([1 << 15]).cuda())", 1, "out of range"),
        (LARGE + "torch.cuda.set_per_process_memory_fraction(0.01)", 1, "memory_fraction"),
    ],
)
def test_what_a_script_does_with_large_tensors(
    tmp_path: Path, line: str, exit_code: int, named: str | None
) -> None:
    ended = Scripts(tmp_path).run(line, "--real-ranks", 9, np=16)
    assert ended.exit_code == exit_code
    assert named is None or named in str(ended.error)


@pytest.mark.full
@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("torch.cuda.CUDAGraph()", "CUDA graph"),
        (
            "torch.cudnn_affine_grid_generator(torch.ones(1, 2, 3).cuda(), 1, 1, 2, 2)",
            "cudnn_affine",
        ),
        ("torch.set_default_tensor_type(torch.cuda.FloatTensor)", "default tensor type"),
        # fbgemm_gpu 1.8 makes the first call, and its C++ code raises the second error.
        ("torch.zeros(1, device='cuda', out=torch.ones(1).cuda())", "real GPU"),
        ("raise RuntimeError('weights[0] must be a GPU or MTIA tensor')", "real GPU"),
        ("torch.cuda.MemPool()", "MemPool"),
        ("torch.cuda.current_blas_handle()", "_cuda_getCurrentBlasHandle"),
        ("torch.cuda.nccl.unique_id()", "_nccl_unique_id"),
        (f"{BACKEND}.allreduce([torch.ones(1).cuda()])", "allreduce of a backend"),
        (f"{BACKEND}.mem_allocator", "stand-in lacks"),
        ("torch.cuda.Event().record(added_later=True)", "stand-in lacks"),
    ],
)
def test_what_needs_a_real_gpu_is_a_limit_of_emucoll(tmp_path: Path, line: str, named: str) -> None:
    ended = Scripts(tmp_path).run(line, np=16)
    assert (ended.exit_code, ended.error["code"]) == (2, "cannot-emulate")
    assert "train.py:4" in ended.error["what"]
    assert named in ended.error["what"]


@pytest.mark.full
def test_an_unknown_collective_operator_is_a_limit_of_emucoll(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    # This makes a known operator look like one that a later release has added.
    forget = "from emucoll.harness.runtime.script.rank.operators import OPERATORS\n"
    script = scripts.write(f"{forget}del OPERATORS['allreduce_']\ndist.all_reduce(torch.ones(1))")
    ended = scripts.command("run", "-np", 16, "--script", script)
    assert (ended.exit_code, ended.error["code"]) == (2, "cannot-emulate")
    assert "c10d.allreduce_" in ended.error["what"]


@pytest.mark.full
def test_groups_connect_when_the_release_connects_them(tmp_path: Path) -> None:
    body = """
        half = dist.new_group(list(range(n // 2)), group_desc="half")
        if rank < n // 2:
            assert half.rank() == rank
            dist.all_reduce(count := torch.ones(1).cuda(), group=half)
            assert count.item() == n // 2
    """
    script = Scripts(tmp_path).run(body, np=16).document["script"]
    # Since 2.15, the default group is bound to a device even without `device_id`.
    is_bound = not script["torch_version"].startswith(("2.13", "2.14"))
    expected = ["new_group", "split_group"] if is_bound else ["first_use", "first_use"]
    assert [group["init"] for group in script["groups"]] == expected


@pytest.mark.full
def test_a_gpu_that_the_host_lacks_is_the_fault_of_the_script(tmp_path: Path) -> None:
    ended = Scripts(tmp_path).run("torch.ones(1, device=rank)", "--real-ranks", 8, np=16)
    assert (ended.exit_code, ended.error["rank"]) == (1, 8)
    assert "invalid device ordinal" in ended.error["what"]


@pytest.mark.full
def test_a_guessed_message_does_not_keep_what_the_buffer_held(tmp_path: Path) -> None:
    body = """
        activations = torch.full((8,), torch.nan, device="cuda")
        if rank == 0:
            dist.recv(activations, 1)
            assert activations.isfinite().all()
    """
    assert Scripts(tmp_path).run(body, "--real-ranks", 9, np=16).document["error"] is None


@pytest.mark.full
def test_a_jagged_tensor_has_its_gradient_after_a_rendezvous_with_a_host(tmp_path: Path) -> None:
    """The gradient of the sum of 20 doubled values is 40. PyTorch ignores the URL's host."""
    body = """
        import torch, torch.distributed as dist
        dist.init_process_group("gloo", init_method="env://localhost:1")
        values = torch.randn(5, 4, device="cuda", requires_grad=True)
        offsets = torch.tensor([0, 2, 5], device="cuda")
        torch.nested.nested_tensor_from_jagged(values * 2, offsets).values().sum().backward()
        assert values.grad.is_cuda and values.grad.sum().item() == 40
    """
    scripts = Scripts(tmp_path)
    ended = scripts.command("run", "-np", 16, "--script", scripts.write(body, preamble=""))
    assert ended.exit_code == 0, ended.error
