"""`emucoll lab`: makes hangs whose answer is known, and scores detectors on them."""

from typing import Any

from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.diagnosis.lab.schema import LabResult, LabSpec
from emucoll.harness.spec.options.option import COUNT, COUNTS, NAMES, TIME, Option

_OPTIONS = {
    "Jobs": [
        Option(
            "--sets SET,…",
            "Sets of jobs to generate. Three sets are synthetic. `whole` contains hangs with all "
            "their files, `damaged` contains hangs with a tenth of the files missing or truncated, "
            "and `healthy` contains jobs without a hang. The sets `torchrun` and "
            "`torchrun-healthy` run real jobs with the installed PyTorch. The sets `nccl` and "
            "`nccl-healthy` run real jobs with --library. Default: `whole,damaged,healthy`.",
            NAMES,
        ),
        Option("--seeds K", "Number of jobs in each set. Default: 100.", COUNT),
        Option("--seed S", "Random seed of the first job. Default: 1.", COUNT, rare=True),
        Option(
            "-np, --nranks N,…",
            "Numbers of ranks for the synthetic jobs, in multiples of 64. The jobs are divided "
            "among these sizes. Each size gets about half as many jobs as the size before it. "
            "Default: `64..4096`.",
            COUNTS,
            dest="n",
        ),
        Option(
            "--library PATH",
            "Real NCCL for the sets `nccl` and `nccl-healthy`, such as `libnccl_static.a`.",
        ),
        Option(
            "--kept DIR",
            "Use the jobs that an earlier `emucoll lab --out DIR` saved, instead of new jobs.",
        ),
    ],
    "Detectors": [
        Option(
            "--detector emucoll|torch|COMMAND",
            "Detector to test. `emucoll` is `emucoll diagnose`, and is the default. `torch` is "
            "PyTorch's `fr_trace`, which can execute code from a dump, so use it only on jobs that "
            "you trust. Any other value is your own command, as described above.",
            dest="detectors",
            multiple=True,
        ),
        Option(
            "--timeout T",
            "Time limit for a detector's command on one job. Default: 300s.",
            TIME,
            dest="timeout_s",
        ),
    ],
    "Output": [
        Option("--out DIR", "Save the files and the true cause of each job in this new directory.")
    ],
}


@command(LabResult, _OPTIONS, spec_type=LabSpec, with_quiet=True)
def lab(invocation: Invocation, **options: Any) -> Output:
    """Test how well a tool finds the cause of a failed job.

    The command generates jobs that hang or crash for a known reason. It gives their files to a
    detector, which is a tool that names the faulty ranks, and counts the right and wrong answers.

        # Test emucoll diagnose on 20 jobs of each set.
        emucoll lab --seeds 20 --out out/lab
        # Test your own detector on the same jobs.
        emucoll lab --kept out/lab --detector 'python detect.py {folder}'

    Your detector is run once for each job. emucoll replaces `{folder}` with the directory of the
    job's files. If your command has no `{folder}`, the directory is added as the last argument. The
    last line of the detector's output must list the faulty ranks, such as `3 8-15 20?`. A question
    mark means that the detector is unsure. For a healthy job, the detector prints nothing.

    The exit code does not depend on the scores. It is 3 if a real job did not fail as planned.

    For details, see docs/topics/job-logs.md.
    """
    from emucoll.harness.diagnosis.lab.report import build_report
    from emucoll.harness.diagnosis.lab.score import run_lab

    progress, spec = invocation.progress, LabSpec(**options)
    result = run_lab(spec, lambda share: progress.step("jobs", share, detail="", time_left_s=None))
    return Output(result, build_report(result))
