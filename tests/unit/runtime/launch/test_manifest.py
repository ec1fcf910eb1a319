"""The text of the Kubernetes example: its parts fit each other, and emucoll takes its commands."""

from pathlib import Path

import yaml

from emucoll.harness.cli.attach import attach
from emucoll.harness.cli.run import run
from emucoll.harness.runtime.rpc.join_token import SECRET_VARIABLE
from emucoll.harness.spec.launch import pop_launch


def test_hosts_find_the_controller(repository: Path) -> None:
    service, *jobs = yaml.safe_load_all((repository / "examples/kubernetes.yaml").read_text())
    controller, hosts = (job["spec"] for job in jobs)
    [runs], [attaches] = (job["template"]["spec"]["containers"] for job in (controller, hosts))
    assert (runs["command"][:2], attaches["command"][:2]) == (
        ["emucoll", "run"],
        ["emucoll", "attach"],
    )
    launch = pop_launch(run.make_context("run", runs["command"][2:]).params)
    assert launch is not None
    assert hosts["completionMode"] == "Indexed"
    assert launch.launcher == f"attach:{hosts['completions']}" == f"attach:{hosts['parallelism']}"
    assert service["spec"]["selector"] == controller["template"]["metadata"]["labels"]
    assert [each["port"] for each in service["spec"]["ports"]] == [launch.control_port]
    target = attach.make_context("attach", attaches["command"][2:]).params["controller"]
    assert target == f"{service['metadata']['name']}:{launch.control_port}"
    assert (runs["image"], runs["env"]) == (attaches["image"], attaches["env"])
    assert [(each["name"], *each["valueFrom"]) for each in runs["env"]] == [
        (SECRET_VARIABLE, "secretKeyRef")
    ]
    for job in (controller, hosts):
        assert (job["backoffLimit"], job["template"]["spec"]["restartPolicy"]) == (0, "Never")
