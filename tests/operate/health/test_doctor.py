"""``postroom doctor`` passes a healthy set-up, and names each fault with its remedy."""

import json
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from testbed.waiting import TIMEOUT
from tests.frozen import freeze
from tests.project import Project, eventually

TEAM_7 = '{"email":"ada@example.com","team":7}'


def _run_doctor(project: Project, *words: str, status: int) -> list[dict[str, Any]]:
    result = project.command("doctor", "--json", *words)
    assert result.err == ""
    assert result.status == status, result
    return [json.loads(line) for line in result.out.splitlines()]


def _finding_with(findings: list[dict[str, Any]], text: str) -> dict[str, Any]:
    return next(finding for finding in findings if text in f"{finding['about']}: {finding['what']}")


@pytest.mark.medium
def test_a_healthy_set_up_passes(project: Project) -> None:
    project.ok("declare", project.idle)
    process = project.start("process_queue", "--all")
    try:
        # Before the consumer has made its queue, RabbitMQ has none to tell of.
        eventually(lambda: '"consumers":1' in project.command("queues", project.invites, "--json").out, process)
        findings = _run_doctor(project, status=0)
        process.terminate()
        process.communicate(timeout=TIMEOUT)
    finally:
        process.kill()
    assert _finding_with(findings, project.invites)["level"] == "ok"
    assert "no job or handler" in _finding_with(findings, project.idle)["what"]
    (speed,) = [
        finding for finding in findings if "answered in" in finding["what"] or "s to answer" in finding["what"]
    ]
    assert speed["level"] == ("ok" if "answered in" in speed["what"] else "warning")  # a busy machine is slow
    assert "environment (POSTROOM_BROKER)" in _finding_with(findings, "broker = ")["what"]
    if project.broker.startswith("sqlite"):
        assert "is sound" in _finding_with(findings, "postroom.db is")["what"]
    elif project.broker.startswith("postgresql"):
        assert "has them" in _finding_with(findings, "tables:")["what"]
    else:
        assert "RabbitMQ 3." in _finding_with(findings, "host 127.0.0.1")["what"] or "RabbitMQ 4." in str(findings)
        assert "guest:guest" not in str(findings)
        assert "password" in _finding_with(findings, "is in its URL")["what"]


@pytest.mark.medium
def test_each_problem_of_a_queue_is_named_with_its_remedy(project: Project) -> None:
    project.ok("declare", project.idle)
    project.bury(13)
    project.ok("publish", project.invites, TEAM_7)
    findings = _run_doctor(project, status=1)
    unconsumed = _finding_with(findings, "No worker is running")
    assert unconsumed["level"] == "problem"
    assert unconsumed["mend"] == f"postroom worker {project.invites}"
    assert _finding_with(findings, "1 dead letter")["mend"] == f"postroom dead list {project.invites}"
    project.ok("pause", project.invites)
    findings = _run_doctor(project, status=0)
    assert _finding_with(findings, "paused")["mend"] == f"postroom resume {project.invites}"


@pytest.mark.medium
def test_a_worker_that_cannot_start_is_reported_with_its_error(local: Project) -> None:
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
        finding = _finding_with(_run_doctor(local, status=1), "no model file")
        assert finding["about"] == "queue models"
        assert finding["level"] == "problem"
    finally:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_a_consumer_that_does_not_answer_is_reported(local: Project) -> None:
    process = local.start("process_queue", "--queue", local.invites)
    try:
        eventually(lambda: local.broker_figures(local.invites).consumers == 1, process)
        freeze(process.pid, local.broker)
        finding = _finding_with(_run_doctor(local, status=1), "0 of 1 worker answered")
        assert finding["mend"] == f"postroom check worker {local.invites}"
    finally:
        process.kill()
        process.communicate()


def test_an_unreachable_broker_is_reported_without_its_password(local: Project) -> None:
    findings = _run_doctor(local, "--broker", "amqp://u:hushhush@127.0.0.1:1/x", status=1)
    assert "Connection refused" in _finding_with(findings, "host 127.0.0.1:1")["what"]
    assert "hushhush" not in str(findings)


def test_an_import_error_of_the_application_is_reported(local: Project) -> None:
    (local.folder / "broken.py").write_text("1 / 0")
    findings = _run_doctor(local, "--app", "broken", status=1)
    assert "ZeroDivisionError" in findings[-1]["what"]


@pytest.mark.medium
def test_a_payload_type_that_cannot_be_decoded_is_reported(local: Project) -> None:
    local.ok("publish", local.idle, "1")
    declaration = "from socket import socket\nfrom postroom import Queue\nQueue('scans', list[socket])\n"
    (local.folder / "archive.py").write_text(declaration)
    finding = _finding_with(
        _run_doctor(local, "--app", "archive", status=1), "queue scans: the payload[…] is a socket"
    )
    assert finding["mend"] == "change its payload type"


def test_the_doctor_does_not_create_the_database_file(local: Project) -> None:
    findings = _run_doctor(local, status=0)
    assert "does not exist yet, so no worker uses it and no queue was checked" in findings[-1]["what"]
    assert findings[-1]["level"] == "warning"
    assert not list(local.folder.glob("*.db*"))


@pytest.mark.medium
def test_a_damaged_database_file_is_reported(local: Project) -> None:
    for _ in range(3):
        local.ok("publish", local.invites, json.dumps({"email": "x" * 20000, "team": 1}))
    local.ok("peek", local.invites)
    file = local.folder / "postroom.db"
    data = bytearray(file.read_bytes())
    middle = len(data) // 2 // 4096 * 4096
    data[middle : middle + 8192] = b"\xa5" * 8192
    file.write_bytes(data)
    findings = _run_doctor(local, status=1)
    assert "damaged" in _finding_with(findings, "postroom.db is")["what"]


def test_files_that_every_user_may_read_are_warnings(local: Project) -> None:
    local.ok("publish", local.invites, TEAM_7)
    local.ok("purge_queue", local.invites, "--yes")
    (local.folder / "postroom.db").chmod(0o666)
    secrets = local.folder / "secrets.conf"
    secrets.write_text("[secrets]\nrabbitmq_password = hushhush\n")
    secrets.chmod(0o644)
    local.environment["POSTROOM_SECRETS"] = str(secrets)
    findings = _run_doctor(local, status=0)
    assert _finding_with(findings, "every user of this machine")["level"] == "warning"
    assert _finding_with(findings, "every user may read the secrets")["mend"] == f"chmod o= {secrets}"
    assert "hushhush" not in str(findings)


def test_the_text_output_begins_with_the_versions_and_omits_unused_settings(local: Project) -> None:
    result = local.command("doctor")
    assert result.out.startswith("ok       versions: Postroom ")
    assert "live_url" not in result.out, "there are no live events"


@pytest.mark.slow
@pytest.mark.parametrize("greeting", [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n", b"AMQP\x00\x01\x00\x00"])
def test_a_port_that_speaks_another_protocol_is_a_problem(greeting: bytes, tmp_path: Path) -> None:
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


def test_the_doctor_does_not_print_the_secret_that_signs_tokens(local: Project) -> None:
    """In Django that is the SECRET_KEY."""
    local.environment["POSTROOM_LIVE_SECRET"] = "nobody may know this secret, nobody"
    result = local.command("doctor")
    assert "live_secret = ***" in result.out
    assert "nobody may know" not in result.out + result.err


def _write_jobs(project: Project, code: str) -> None:
    (project.folder / "shop" / "workers.py").write_text(
        f"import os, time\nfrom postroom import configure, job\n{code}"
    )


@pytest.mark.slow
def test_a_dedicated_job_with_calls_and_no_worker_is_only_a_warning(local: Project) -> None:
    _write_jobs(local, "@job(dedicated=True)\ndef export(): ...\n@job(dedicated=True)\ndef film(): ...\n")
    local.ok("publish", "export", "{}")
    findings = _run_doctor(local, status=0)
    warning = _finding_with(findings, "queue export")
    assert (warning["level"], warning["what"]) == (
        "warning",
        "No worker is running for this dedicated queue. 1 job is waiting.",
    )
    assert _finding_with(findings, "queue film")["level"] == "ok"
    local.ok("check", "problems")  # An autoscaler still has time.


@pytest.mark.slow
def test_a_queue_that_rests_after_a_reload_names_the_job_that_it_waits_for(local: Project) -> None:
    code = """
@job(concurrency=4{})
def export():
    open("exporting", "a").close()
    while not os.path.exists("end"):
        time.sleep(0.05)
"""
    _write_jobs(local, code.format(""))
    local.ok("publish", "export", "{}")
    worker = local.start("worker")
    try:
        eventually((local.folder / "exporting").exists, worker)
        (job_id,) = re.findall(
            r"(\w+) has been running for", _finding_with(_run_doctor(local, status=0), "queue export")["what"]
        )
        _write_jobs(local, code.format(', rate="10/s"'))
        worker.send_signal(signal.SIGHUP)
        eventually(lambda: local.broker_figures("export").consumers == 0, worker)
        local.ok("publish", "export", "{}")
        doctors_line = _finding_with(_run_doctor(local, status=0), "queue export")["what"]
        for text in (local.command("check", "queues").out, doctors_line):
            assert "A reload has changed the queue's options" in text
            assert f"{job_id} has been running for" in text
    finally:
        (local.folder / "end").touch()
        worker.terminate()
        worker.communicate(timeout=TIMEOUT)


@pytest.mark.slow
def test_the_release_of_another_project_is_not_compared(local: Project) -> None:
    code = "from postroom import configure, job\nconfigure(release={!r})\n@job\ndef export(): ...\n"
    (local.folder / "blog.py").write_text(code.format("of the blog"))
    _write_jobs(local, code.format("of the shop"))
    worker = local.start("worker", "--app", "blog")
    try:
        eventually(lambda: '"consumers":1' in local.command("queues", "export", "--json").out, worker)
        findings = _run_doctor(local, status=1)
    finally:
        worker.terminate()
        worker.communicate(timeout=TIMEOUT)
    assert _finding_with(findings, "Another project owns 1 queue")
    assert "of the blog" not in str(findings)
