"""``doctor``: healthy and ill set-ups."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from testbed.waiting import PATIENCE
from tests.project import Project, eventually

TEAM_7 = '{"email":"ada@example.com","team":7}'


def _findings(project: Project, *words: str, status: int) -> list[dict[str, Any]]:
    result = project.command("doctor", "--json", *words)
    assert result.err == ""
    assert result.status == status, result
    return [json.loads(line) for line in result.out.splitlines()]


def _about(findings: list[dict[str, Any]], text: str) -> dict[str, Any]:
    return next(finding for finding in findings if text in f"{finding['about']}: {finding['what']}")


@pytest.mark.medium
def test_a_healthy_set_up(project: Project) -> None:
    project.ok("declare", project.idle)
    process = project.start("process_queue", "--all")
    try:
        # Before the consumer has made its queue, RabbitMQ has none to tell of.
        eventually(lambda: '"consumers":1' in project.command("queues", project.invites, "--json").out, process)
        findings = _findings(project, status=0)
        process.terminate()
        process.communicate(timeout=PATIENCE)
    finally:
        process.kill()
    assert _about(findings, project.invites)["level"] == "ok"
    assert "no job or handler" in _about(findings, project.idle)["what"]
    (speed,) = [each for each in findings if "answered in" in each["what"] or "s to answer" in each["what"]]
    assert speed["level"] == ("ok" if "answered in" in speed["what"] else "warning")  # a busy machine is slow
    assert "environment (POSTROOM_BROKER)" in _about(findings, "broker = ")["what"]
    if project.broker.startswith("sqlite"):
        assert "is sound" in _about(findings, "postroom.db is")["what"]
    elif project.broker.startswith("postgresql"):
        assert "has them" in _about(findings, "tables:")["what"]
    else:
        assert "RabbitMQ 3." in _about(findings, "host 127.0.0.1")["what"] or "RabbitMQ 4." in str(findings)
        assert "guest:guest" not in str(findings)
        assert "password" in _about(findings, "is in its URL")["what"]


@pytest.mark.medium
def test_what_needs_a_hand_is_named_with_its_remedy(project: Project) -> None:
    project.ok("declare", project.idle)
    project.bury(13)
    project.ok("publish", project.invites, TEAM_7)
    findings = _findings(project, status=1)
    unconsumed = _about(findings, "no worker serves")
    assert unconsumed["level"] == "problem"
    assert unconsumed["mend"] == f"postroom worker {project.invites}"
    assert _about(findings, "1 dead letter")["mend"] == f"postroom dead list {project.invites}"
    project.ok("pause", project.invites)
    findings = _findings(project, status=0)
    assert _about(findings, "is paused")["mend"] == f"postroom resume {project.invites}"


@pytest.mark.medium
def test_a_new_queue_whose_worker_cannot_start(local: Project) -> None:
    (local.folder / "broken.py").write_text("""
from postroom import Worker, assign_queue

@assign_queue("models")
class Loads(Worker):
    def start(self): raise RuntimeError("no model file")
    def consume(self, event): ...
""")
    local.environment["POSTROOM_APP"] = "broken"
    process = local.start("process_queue", "--all")
    try:
        eventually(lambda: "does not start: RuntimeError: no model file" in local.command("doctor").out, process)
        found = _about(_findings(local, status=1), "no model file")
        assert found["about"] == "queue models"
        assert found["level"] == "problem"
    finally:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_a_consumer_that_does_not_answer(local: Project) -> None:
    process = local.start("process_queue", "--queue", local.invites)
    try:
        eventually(lambda: local.look(local.invites).consumers == 1, process)
        process.send_signal(signal.SIGSTOP)
        found = _about(_findings(local, status=1), "0 of 1 worker answered")
        assert found["mend"] == f"postroom check worker {local.invites}"
    finally:
        process.kill()
        process.communicate()


def test_a_broker_that_cannot_be_reached(local: Project) -> None:
    findings = _findings(local, "--broker", "amqp://u:hushhush@127.0.0.1:1/x", status=1)
    assert "Connection refused" in _about(findings, "host 127.0.0.1:1")["what"]
    assert "hushhush" not in str(findings)


def test_an_application_that_cannot_be_imported(local: Project) -> None:
    (local.folder / "broken.py").write_text("1 / 0")
    findings = _findings(local, "--app", "broken", status=1)
    assert "ZeroDivisionError" in findings[-1]["what"]


@pytest.mark.medium
def test_a_payload_type_that_no_json_becomes(local: Project) -> None:
    local.ok("publish", local.idle, "1")
    declaration = "from socket import socket\nfrom postroom import Queue\nQueue('scans', list[socket])\n"
    (local.folder / "archive.py").write_text(declaration)
    found = _about(_findings(local, "--app", "archive", status=1), "queue scans: the payload[…] is a socket")
    assert found["mend"] == "change its payload type"


def test_looking_makes_no_file(local: Project) -> None:
    findings = _findings(local, status=0)
    assert "does not exist yet, so no worker uses it and no queue was checked" in findings[-1]["what"]
    assert findings[-1]["level"] == "warning"
    assert not list(local.folder.glob("*.db*"))


def test_a_broker_that_depends_on_the_current_folder(local: Project) -> None:
    del local.environment["POSTROOM_BROKER"]
    findings = _findings(local, status=0)
    assert "another folder uses another file" in _about(findings, "no setting names the broker")["what"]


@pytest.mark.medium
def test_a_damaged_file(local: Project) -> None:
    for _ in range(3):
        local.ok("publish", local.invites, json.dumps({"email": "x" * 20000, "team": 1}))
    local.ok("peek", local.invites)
    file = local.folder / "postroom.db"
    data = bytearray(file.read_bytes())
    middle = len(data) // 2 // 4096 * 4096
    data[middle : middle + 8192] = b"\xa5" * 8192
    file.write_bytes(data)
    findings = _findings(local, status=1)
    assert "damaged" in _about(findings, "postroom.db is")["what"]


def test_a_file_and_secrets_for_everyone(local: Project) -> None:
    local.ok("publish", local.invites, TEAM_7)
    local.ok("purge_queue", local.invites, "--yes")
    (local.folder / "postroom.db").chmod(0o666)
    secrets = local.folder / "secrets.conf"
    secrets.write_text("[secrets]\nrabbitmq_password = hushhush\n")
    secrets.chmod(0o644)
    local.environment["POSTROOM_SECRETS"] = str(secrets)
    findings = _findings(local, status=0)
    assert _about(findings, "every user of this machine")["level"] == "warning"
    assert _about(findings, "every user may read the secrets")["mend"] == f"chmod o= {secrets}"
    assert "hushhush" not in str(findings)


def test_a_person_reads_it_in_lines(local: Project) -> None:
    result = local.command("doctor")
    assert result.out.startswith("ok       versions: Postroom ")
    assert "live_url" not in result.out, "there are no live events"


@pytest.mark.slow
@pytest.mark.parametrize("greeting", [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n", b"AMQP\x00\x01\x00\x00"])
def test_a_port_where_something_else_answers(greeting: bytes, tmp_path: Path) -> None:
    import socketserver
    import threading

    from postroom.brokers.connect import connect

    class Greeter(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.recv(8)
            self.request.sendall(greeting)

    with socketserver.TCPServer(("127.0.0.1", 0), Greeter) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        findings = list(connect(f"amqp://guest@127.0.0.1:{server.server_address[1]}/").diagnose())
        server.shutdown()
    assert [finding.level for finding in findings if finding.about.startswith("host")] == ["problem"]


def test_it_does_not_print_the_secret_that_signs_tokens(local: Project) -> None:
    """In Django that is the SECRET_KEY."""
    local.environment["POSTROOM_LIVE_SECRET"] = "nobody may know this secret, nobody"
    said = local.command("doctor")
    assert "live_secret = ***" in said.out
    assert "nobody may know" not in said.out + said.err
