"""``deploy kubernetes``. The soak ``deploy`` validates the manifests against the published schemas."""

import asyncio
import json
import re
import socket
import time
import urllib.request
from pathlib import Path

import pytest
import yaml

from postroom.base.system.endpoint import serve
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from postroom.live.server import _listen
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.site import new_queue
from tests.project import Project

POSTGRESQL = "postgresql://app:hunter2@127.0.0.1:1/shop"
WORKER = """
import os, time
from postroom import assign_queue, configure

configure({settings})

@assign_queue("{queue}", dedicated=True, concurrency=2, timeout=600)
def convert(event: int) -> None:
    open("began", "w").close()
    while not os.path.exists("gate"):
        time.sleep(0.01)
"""


def project(folder: Path, broker: str, queue: str = "Video_Clips.v2", settings: str = "") -> Project:
    new_project = Project(folder, broker)
    (folder / "shop" / "__init__.py").write_text(WORKER.format(queue=queue, settings=settings))
    return new_project


def objects(printed: str, kind: str) -> dict[str, dict]:
    return {each["metadata"]["name"]: each for each in yaml.safe_load_all(printed) if each["kind"] == kind}


def trigger_of(printed: str) -> dict:
    (scaler,) = (each for name, each in objects(printed, "ScaledObject").items() if "-queue-" in name)
    (trigger,) = scaler["spec"]["triggers"]
    return trigger


def test_every_program_is_deployed_and_no_secret_is_printed(tmp_path: Path) -> None:
    shop = project(tmp_path, POSTGRESQL, settings="outbox='shop:convert', secrets='password'")
    (tmp_path / "password").write_text("hunter2")
    shop.environment |= {"POSTROOM_LIVE_SECRET": "hunter2 " * 5, "POSTROOM_ALERTS": "https://127.0.0.1:1/hunter2"}
    printed = shop.ok("deploy", "kubernetes", "--image", "shop:42", "--grace", "60.5", "--threads", "8")
    assert "hunter2" not in printed
    assert str(tmp_path) not in printed
    deployments, scalers = objects(printed, "Deployment"), objects(printed, "ScaledObject")
    (dedicated,) = set(deployments) - {f"postroom-shop-{name}" for name in ("shared", "metrics", "live")}
    assert len(deployments) == 4
    assert re.fullmatch(r"postroom-shop-queue-video-clips-v2-\w{6}", dedicated)
    assert set(objects(printed, "Service")) == {"postroom-shop-metrics", "postroom-shop-live"}
    for name, selects, target in (
        ("postroom-shop-shared", "--shared", "8"),
        (dedicated, "--queue=Video_Clips.v2", "2"),
    ):
        assert "replicas" not in deployments[name]["spec"]
        pod = deployments[name]["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        assert pod["terminationGracePeriodSeconds"] == 66
        assert {selects, "--grace=60.5", "--health=*:8080"} <= set(container["command"])
        assert ("--processes=1" in container["command"]) == (selects == "--shared")
        assert container["livenessProbe"]["httpGet"] == {"path": "/healthz", "port": 8080}
        assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": 8080}
        referred = {each["name"] for each in container["env"] if "valueFrom" in each}
        assert referred == {"POSTROOM_BROKER", "POSTROOM_LIVE_SECRET", "POSTROOM_ALERTS"}
        assert pod["volumes"][0]["secret"]["secretName"] == "postroom-shop"
        scaler = scalers[name]["spec"]
        assert (scaler["scaleTargetRef"]["name"], scaler["minReplicaCount"]) == (name, 1)
        assert scaler["triggers"][0]["metadata"]["targetQueryValue"] == target


def selected_by_update(printed: str, applied: str) -> set[tuple[str, str]]:
    """Returns the kind and name of each object of ``applied`` that the command in ``printed`` selects."""
    ((name, parts),) = re.findall(r"--prune -l 'app.kubernetes.io/name=(\S+),postroom/part in \((\S+)\)'", printed)
    selected = set()
    for manifest in yaml.safe_load_all(applied):
        labels = manifest["metadata"]["labels"]
        if labels["app.kubernetes.io/name"] == name and labels["postroom/part"] in parts.split(","):
            selected.add((manifest["kind"], manifest["metadata"]["name"]))
    return selected


def test_an_update_selects_its_own_objects_and_spares_groups_and_other_projects(tmp_path: Path) -> None:
    shop = Project(tmp_path, POSTGRESQL)
    (tmp_path / "shop" / "__init__.py").write_text("from postroom import job\n@job(group='gpu')\ndef render(): ...\n")
    main, group, other = (
        shop.ok("deploy", "kubernetes", flag) for flag in ("--exclude=gpu", "--group=gpu", "--name=bar")
    )
    for printed in (main, group):
        assert len(selected_by_update(printed, printed)) == len(list(yaml.safe_load_all(printed)))
        assert not selected_by_update(printed, other)
        assert re.findall(r"--prune-allowlist=\S+/(\w+)", printed) == ["Deployment", "Service", "ScaledObject"]
    common = {("TriggerAuthentication", "postroom-shop")}
    assert selected_by_update(main, group) == selected_by_update(group, main) == common


def test_the_immutable_selector_is_that_of_earlier_releases(tmp_path: Path) -> None:
    printed = project(tmp_path, POSTGRESQL).ok("deploy", "kubernetes")
    labels = {"app.kubernetes.io/name": "postroom-shop", "app.kubernetes.io/component": "shared"}
    assert objects(printed, "Deployment")["postroom-shop-shared"]["spec"]["selector"] == {"matchLabels": labels}


def test_sqlite_is_refused_with_advice(tmp_path: Path) -> None:
    result = project(tmp_path, f"sqlite:///{tmp_path}/postroom.db").command("deploy", "kubernetes")
    assert (result.status, result.out) == (1, "")
    assert "--broker postgresql://" in result.err


def follows_the_backlog(shop: Project, queue: str, backlog) -> None:
    broker = connect(shop.broker)

    def publish(delay: float = 0, name: str = queue, **headers) -> None:
        broker.publish(name, [Message(new_id(), b"1", headers, time.time())], delay, TIMEOUT)

    try:
        broker.declare(queue, keys=True)
        assert backlog() == 0
        publish(3600)
        publish(name=f"{queue}-other")
        publish()
        publish(0.05)
        publish(**{h.URGENT: True})
        publish(**{h.KEY: "ada"})
        eventually(lambda: backlog() == 4)
        broker.pause(queue)
        assert backlog() == 0
        broker.resume(queue)
        broker.purge(queue)
        publish()
        consumer = shop.start("process_queue", "--queue", queue)
        try:
            eventually((shop.folder / "began").exists)
            eventually(lambda: backlog() == 1)
            (shop.folder / "gate").touch()
            eventually(lambda: backlog() == 0)
        finally:
            consumer.terminate()
            consumer.communicate(timeout=TIMEOUT)
    finally:
        broker.close()


@pytest.mark.medium
@pytest.mark.postgres
def test_the_query_of_the_scaler_counts_the_backlog(postgres_server, tmp_path: Path) -> None:
    database = postgres_server.create(name := new_queue())
    shop = project(tmp_path, postgres_server.address(name), queue := new_queue())
    query = trigger_of(shop.ok("deploy", "kubernetes"))["metadata"]["query"]
    with database.connect() as connection:
        connection.autocommit = True

        def backlog() -> int:
            cursor = connection.cursor()
            cursor.execute(query)
            return cursor.fetchone()[0]

        follows_the_backlog(shop, queue, backlog)
    postgres_server.drop(name)


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_on_rabbitmq_the_scaler_asks_the_exporter(rabbit_node, tmp_path: Path) -> None:
    shop, (port,) = project(tmp_path, rabbit_node.url, queue := new_queue()), free_ports(1)
    metadata = trigger_of(shop.ok("deploy", "kubernetes", "--kubernetes-namespace", "prod"))["metadata"]
    assert metadata["url"] == "http://postroom-shop-metrics.prod.svc:8009/backlog"
    exporter = shop.start("metrics", "--serve", str(port))

    def backlog() -> int | None:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/backlog", timeout=TIMEOUT) as answer:
                return json.load(answer)[metadata["valueLocation"]]
        except OSError:  # it is starting
            return None

    try:
        eventually(lambda: backlog() == 0)
        follows_the_backlog(shop, queue, backlog)
    finally:
        exporter.terminate()
        exporter.communicate(timeout=TIMEOUT)


def test_the_address_of_the_pods_has_both_families(monkeypatch) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no IPv6")
    resolve = socket.getaddrinfo
    # Without AI_PASSIVE, the result is the loopback addresses instead of the wildcards.
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda host, port, *_, **__: resolve(host, port, 0, socket.SOCK_STREAM)
    )

    async def of_endpoint() -> set[int]:
        async with await serve(("*", 0), {}) as server:
            return {each.family for each in server.sockets}

    first, second = _listen("*", 0)
    with first, second:
        assert asyncio.run(of_endpoint()) == {first.family, second.family} == {socket.AF_INET, socket.AF_INET6}


def test_a_worker_gets_limits_within_which_it_sizes_itself(tmp_path: Path) -> None:
    printed = project(tmp_path, POSTGRESQL).ok("deploy", "kubernetes")
    (container,) = objects(printed, "Deployment")["postroom-shop-shared"]["spec"]["template"]["spec"]["containers"]
    assert "worker" in container["command"]
    assert container["resources"]["limits"] == {"cpu": "2", "memory": "2Gi"}
