"""The commands that take the name of a group."""

import json
import re
import shlex

import pytest
import yaml

from postroom import job
from postroom.core.runtime.runtime import broker
from postroom.operate.health.backlog import backlog_as_json
from tests.project import Project

JOBS = """
from postroom import Run, flow, job

@job(group="gpu")
def render() -> None: print("ran render")

@job(group="gpu", dedicated=True)
def train() -> None: ...

@flow(group="gpu")
def film(run: Run) -> None: ...

@job
def mail() -> None: print("ran mail")
"""
GPU = {"render", "train", "film", "film.steps", "film.signals"}


@pytest.fixture
def shop(local: Project) -> Project:
    (local.folder / "shop" / "__init__.py").write_text(JOBS)
    return local


@pytest.mark.slow
def test_a_group_is_listed_paused_and_resumed(shop):
    def listed(*names):
        return json.loads(shop.ok("queues", "--json", *names))["queues"]

    assert {queue["queue"] for queue in listed("gpu")} == GPU
    shop.ok("pause", "gpu")
    assert {queue["queue"] for queue in listed() if queue.get("paused")} == GPU - {"film.signals"}
    shop.ok("resume", "gpu")
    assert not any(queue.get("paused") for queue in listed())


@pytest.mark.medium
@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("pause gpuu", "did you mean 'gpu'"),
        ("peek gpu", "'gpu' is a group"),
        ("deploy cron --group gpu", "not for cron"),
        ("deploy systemd --group gpuu", "did you mean 'gpu'"),
        ("deploy systemd --exclude gpuu", "did you mean 'gpu'"),
    ],
)
def test_a_mistake_is_explained(shop, command, message):
    result = shop.command(*command.split())
    assert result.status
    assert message in result.err


@pytest.mark.slow
@pytest.mark.parametrize(("flag", "expected"), [("--group", "render"), ("--exclude", "mail")])
def test_a_printed_service_runs_only_its_jobs(shop, flag, expected):
    (command,) = re.findall(r"^command=(.*)", shop.ok("deploy", "supervisor", flag, "gpu"), re.MULTILINE)
    units = shop.ok("deploy", "systemd", flag, "gpu")
    assert f"ExecStart={command}\n" in units
    assert units.count("Wants=postroom") == 1
    assert ("/postroom-shop.target" in units) == (flag == "--exclude")
    shop.ok("publish", "render", "{}")
    shop.ok("publish", "mail", "{}")
    result = shop.command(*shlex.split(command)[3:], "--until-empty")
    assert re.findall(r"ran (\w+)", result.out) == [expected]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("flag", "programs", "word"),
    [("--group", ["group-gpu"], "gpu"), ("--exclude", ["shared", "metrics"], "--exclude=gpu")],
)
def test_kubernetes_scales_a_worker_by_its_own_queues(shop, flag, programs, word):
    printed = shop.ok("deploy", "kubernetes", flag, "gpu", "--broker", "postgresql://127.0.0.1:1/shop")
    deployments = [each for each in yaml.safe_load_all(printed) if each["kind"] == "Deployment"]
    assert [each["metadata"]["name"].removeprefix("postroom-shop-") for each in deployments] == programs
    assert all(word in each["spec"]["template"]["spec"]["containers"][0]["command"] for each in deployments)
    assert ("'render'" in printed) == (flag == "--group")
    assert ("'mail'" in printed) == (flag == "--exclude")


def test_the_exporter_counts_a_groups_backlog_separately(own_registry, postroom):
    job("render", group="gpu")(lambda: None).enqueue_many([(), ()])
    job("mail")(lambda: None).enqueue()
    assert json.loads(backlog_as_json(broker(), ["gpu"])) == {"shared": 1, "group-gpu": 2}
