"""``postroom check``, as Nagios calls it."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from postroom.base.policy.checks import CheckState
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from postroom.cli.explain import paragraph
from testbed.waiting import TIMEOUT
from tests import forked
from tests.frozen import freeze
from tests.operate.health.monitored_queues import check, consuming, publish
from tests.project import Project, eventually


@pytest.mark.slow
@pytest.mark.parametrize("project", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_the_checks_follow_a_consumer_that_starts_fails_pauses_and_hangs(project: Project) -> None:
    invites = project.invites
    result = check(project, "consumers")
    assert result.status == 2
    assert f"{invites}: " in result.out
    assert f"next: postroom worker {invites}" in result.out
    publish(project, 7, 8)
    assert "[no-consumers]" in check(project, "queues").out
    with consuming(project) as consumer:
        assert check(project, "consumers").status == 0
        eventually(lambda: project.empty(invites), consumer)
        result = check(project, "queues")
        assert result.status == 0, result
        assert f"'{invites} ready'=0" in result.out
        eventually(lambda: check(project, "worker").status == 0, consumer)  # within its 2 s, on a busy machine
        assert f"'{invites} answering'=1" in check(project, "worker").out
        assert project.figures(invites)["rate"] > 0

        publish(project, 13)
        eventually(lambda: project.broker_figures(invites).dead == 1, consumer)
        result = check(project, "queues", invites)
        assert result.status == 1
        assert f"{invites}: The queue has 1 dead letter. Error: ValueError: no team" in result.out
        assert f"[dead-letters]; next: postroom dead list {invites}" in result.out
        assert check(project, "queues", invites, "--dead", "1").status == 0

        project.ok("pause", invites)
        assert f"next: postroom resume {invites}" in check(project, "consumers").out
        project.ok("resume", invites)
        eventually(lambda: check(project, "consumers").status == 0, consumer)

        freeze(consumer.pid, project.broker)  # still connected
        assert check(project, "consumers").status == 0
        result = check(project, "worker")
        assert result.status == 2
        assert re.search(r"stuck, or .* broker. 0 of 1 worker answered within 2 seconds.* \[no-answer\]", result.out)
        publish(project, *[7] * 600)  # more than it can hold
        result = check(project, "queues", "--dead", "1")
        assert result.status in (2, 3), result


@pytest.mark.medium
def test_a_consumer_with_a_private_tmp_folder_answers(local: Project) -> None:
    """As under systemd's PrivateTmp, or in another container."""
    usual_environment = local.environment
    with tempfile.TemporaryDirectory() as private_tmp:
        local.environment = {**usual_environment, "TMPDIR": private_tmp}
        with consuming(local) as consumer:
            local.environment = usual_environment
            for folder in Path(private_tmp).glob("postroom-*"):
                shutil.rmtree(folder)
            eventually(lambda: check(local, "worker", local.invites).status == 0, consumer)


@pytest.mark.slow
def test_a_hanging_job_is_reported_and_so_is_its_stopping_worker(project: Project) -> None:
    workers = project.folder / "shop" / "workers.py"
    hangs = """import time

def hang():
    while True:
        try:
            time.sleep(60)
        except BaseException:
            pass

"""
    text = workers.read_text().replace("@assign_queue(invites)", "@assign_queue(invites, timeout=1)")
    workers.write_text(hangs + text + "    if event.team == 15:\n        hang()\n")
    invites = project.invites
    event = project.ok("publish", invites, '{"email": "a@example.com", "team": 15}').strip()
    consumer = project.start("process_queue", "--queue", invites, "--grace", str(TIMEOUT), "--kill-after", "600")
    try:
        eventually(lambda: check(project, "worker").status == 1, consumer)
        output = check(project, "worker").out
        assert re.search(
            rf"{event} has been running .* is 1 second.* worker for {invites} .*\[long-running\]", output
        )
        assert re.search(r"next: .*postroom running ", output)
        assert re.search(rf"'{invites} running'=(?!0s)\d", output)
        figures = project.figures(invites)
        assert figures["in_hand"] == 1
        assert figures["running"]["event"] == event
        assert figures["running"]["seconds"] > 0.5
        assert f"{event} RUNS TOO LONG" in project.ok("queues", invites)
        assert re.search(rf"warning  queue {invites}: Job {event} has been running for \d", project.ok("doctor"))

        consumer.terminate()
        stopping = "only worker is stopping. Jobs will wait until another worker starts. [stopping]"
        eventually(lambda: stopping in check(project, "worker").out, consumer)
        assert check(project, "consumers").status < 2
        eventually(lambda: "only worker is stopping" in project.ok("doctor"), consumer)
        consumer.terminate()
        assert consumer.wait(TIMEOUT) == 0
    finally:
        consumer.kill()
        consumer.communicate()


@pytest.mark.medium
def test_a_queue_whose_jobs_all_fail_is_critical_until_one_succeeds(local: Project) -> None:
    local.retry_after_an_hour()
    invites = local.invites
    with consuming(local) as consumer:
        publish(local, 7, 13, 14)
        eventually(lambda: local.broker_figures(invites).delayed == 2, consumer)
        assert check(local, "queues").status == 0
        publish(local, 13, 13)
        eventually(lambda: local.broker_figures(invites).delayed == 4, consumer)
        for check_name in ("queues", "worker"):
            result = check(local, check_name)
            assert result.status == 2
            assert "Every job is failing" in result.out
            assert "the latest with ValueError. Most frequent error: ValueError: no team" in result.out
        assert "EVERY JOB FAILS" in local.ok("queues", invites)
        assert local.ok("peek", invites, "--delayed").count("Traceback (most recent call last)") == 2  # of 4
        doctor = local.command("doctor")
        assert doctor.status == 1
        assert f"problem  queue {invites}: Every job is failing" in doctor.out
        publish(local, 7)
        eventually(lambda: check(local, "queues").status == 0, consumer)


@pytest.mark.medium
def test_events_that_need_newer_code_are_a_warning(local: Project) -> None:
    invites = local.invites
    with consuming(local) as consumer:
        newer = Message(new_id(), b'{"address": "a@example.com"}', {h.VERSION: 2}, time.time())
        connect(local.broker).publish(invites, [newer], 0, TIMEOUT)
        eventually(lambda: local.broker_figures(invites).delayed == 1, consumer)
        for check_name in ("queues", "worker"):
            result = check(local, check_name)
            assert result.status == 1
            assert "has moved or removed a job" in result.out
            assert "[needs-newer-code]" in result.out
        assert "JOBS WAIT FOR NEWER CODE" in local.ok("queues", invites)
        assert "waits for newer code: its payload has version 2" in local.ok("peek", invites, "--delayed")


BACKFILL = """
from postroom import Run, flow

def fill(size: int) -> None: ...

@flow(backoff=[3600])
def backfill(run: Run) -> None:
    run.step(fill, 500)
    run.wait_for("go")
"""


@pytest.mark.slow
def test_a_flow_whose_code_has_changed_is_a_warning_before_it_is_a_dead_letter(local: Project) -> None:
    def call(statement: str) -> None:
        code = f"from postroom import notify_flow; from shop.workers import backfill; {statement}"
        completed = forked.run(["-c", code], local.folder, local.environment)
        assert completed.returncode == 0, completed.stderr

    local.environment["PYTHONDONTWRITEBYTECODE"] = "1"
    workers = local.folder / "shop" / "workers.py"
    workers.write_text(BACKFILL)
    call("backfill.with_options(job_id='old').enqueue()")
    assert local.command("worker", "--until-empty").status == 0
    workers.write_text(BACKFILL.replace("500", "400"))
    call("notify_flow(backfill, 'old', 'go'); backfill.enqueue()")
    with local.start("worker") as worker:
        try:
            eventually(lambda: "FlowChanged" in worker.written()[1], worker)
            warning = re.compile(r"warning +queue backfill: .* a deploy has .* changed .* a flow's steps")
            eventually(lambda: bool(warning.search(local.command("doctor").out)), worker)
            assert "[needs-newer-code]" in local.command("check", "queues", "backfill").out
        finally:
            worker.terminate()
            worker.wait(TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("project", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_thresholds_decide_when_a_queue_has_a_backlog_or_is_stuck(project: Project) -> None:
    """A worker that does one event a second, and then one for a minute."""
    workers = project.folder / "shop" / "workers.py"
    workers.write_text(
        "import time\n"
        + workers.read_text()
        .replace("@assign_queue(invites)", "@assign_queue(invites, steady=(1, 1000), burst=(2, 900))")
        .replace("    if event.team == 13:", "    time.sleep(event.team / 10)\n    if event.team == 13:", 1)
    )
    project.ok("declare", project.invites)
    with consuming(project) as consumer:
        publish(project, *[5] * 30, 600, 5)
        eventually(lambda: project.figures(project.invites)["rate"] > 0, consumer)
        result = check(project, "queues")
        assert result.status == 1, result
        assert re.search(
            r"is [\d.]+ \w+ behind.* threshold of 2 seconds for a sudden backlog\..*\[backlog-burst\]", result.out
        )
        assert ";1;1000" in result.out
        result = check(project, "queues", "--burst", "1,2", "--steady", "1,2")
        assert result.status == 2, result
        result = check(project, "queues", "--burst", "500,900")
        assert result.status == 0, result
        time.sleep(1)
        steady = check(project, "queues", "--steady-after", "1").out
        assert re.search(r"for a lasting backlog.*\[backlog-steady\]", steady)
        eventually(lambda: "[stuck]" in check(project, "queues", "--stuck", "3").out, consumer)
        result = check(project, "worker", "--stuck", "3")
        assert result.status == 2, result
        assert f"postroom running {project.invites}" in result.out
        consumer.kill()


@pytest.mark.medium
def test_an_unreachable_broker_is_critical_and_its_password_is_hidden(local: Project) -> None:
    local.environment["POSTROOM_BROKER"] = "amqp://guest:hushhush@127.0.0.1:1/%2F"
    for check_name in ("consumers", "queues", "worker"):
        result = check(local, check_name)
        assert result.status == 2
        assert local.invites in result.out
        assert "127.0.0.1:1" in result.out
        assert "[no-broker]; next: postroom doctor" in result.out
        assert "hushhush" not in result.out


@pytest.mark.medium
def test_a_wrong_queue_application_or_setting_gives_the_status_unknown(local: Project) -> None:
    assert "[cannot-check]" in check(local, "queues", "nonesuch").out
    local.environment["POSTROOM_APP"] = "nonesuch"
    result = check(local, "queues")
    assert result.status == 3
    assert "nonesuch" in result.out
    local.environment |= {"POSTROOM_APP": "shop", "POSTROOM_PUBLISH_TIMEOUT": "soon"}
    result = check(local, "queues")
    assert result.status == 3
    assert "[cannot-check]; next: postroom doctor" in result.out


@pytest.mark.medium
def test_nagios_gets_the_performance_data_from_the_state_file(local: Project, tmp_path: Path) -> None:
    file = str(tmp_path / "state")
    assert local.command("declare").status == 0
    head = check(local, "queues", "--cron", file).out.splitlines()[0]
    assert f"'{local.invites} ready'=0" in head.partition(" | ")[2]
    assert check(local, "queues", "--cron-read", file).out == f"{head}\n"


@pytest.mark.medium
def test_cron_read_repeats_the_result_that_cron_has_written(local: Project, tmp_path: Path) -> None:
    file = tmp_path / "state"
    result = check(local, "consumers", "--cron", str(file))
    assert result.status == 2
    stamp, status, state, text = file.read_text().rstrip("\n").split("|")
    assert abs(int(stamp) - time.time()) < TIMEOUT
    assert (status, state) == ("2", "CRITICAL")
    assert local.invites in text
    assert [path.name for path in tmp_path.iterdir() if "state" in path.name] == ["state"]
    read = check(local, "consumers", "--cron-read", str(file))
    assert (read.status, read.out) == (2, result.out.splitlines()[0] + "\n")


@pytest.mark.medium
def test_an_old_or_missing_state_file_gives_the_status_unknown(local: Project, tmp_path: Path) -> None:
    file = tmp_path / "state"
    file.write_text(f"{int(time.time()) - 601}|0|OK|POSTROOM CONSUMERS OK - 1 queue\n")
    old = check(local, "consumers", "--cron-read", str(file))
    assert old.status == 3
    assert "written 10 min" in old.out
    assert check(local, "consumers", "--cron-read", str(file), "--max-age", "700").status == 0
    assert check(local, "consumers", "--cron-read", str(tmp_path / "none")).status == 3
    assert local.command("check", "consumers", "--cron", str(tmp_path / "none" / "x")).status == 3


@pytest.mark.medium
@pytest.mark.skipif(os.getuid() != 0, reason="only root can become another user")
def test_another_user_is_told_what_to_do(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory() as name:  # pytest's own folders are closed to others
        Path(name).chmod(0o755)
        local = Project(Path(name), f"sqlite:///{name}/postroom.db")
        local.ok("publish", local.invites, '{"email": "ada@example.com", "team": 1}')
        Path(name, "postroom.db").chmod(0o640)
        # The first run imports what the other user cannot read: this Python may lie in root's folder.
        code = "import os; from postroom.cli.main import main; main(ARGV); os.seteuid(65534); print(main(ARGV))"
        process = subprocess.run(
            [sys.executable, "-c", code.replace("ARGV", "['check', 'queues']")],
            cwd=name,
            env=local.environment,
            capture_output=True,
            text=True,
            check=True,
        )
        assert f"This user may not use {name}/postroom.db. Run the check as the workers' user" in process.stdout
        assert process.stdout.endswith("\n3\n")


@pytest.mark.parametrize("state", CheckState)
def test_the_runbook_has_an_entry_for_each_state(state: CheckState) -> None:
    assert paragraph(state.value)
