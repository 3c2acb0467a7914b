"""The list of problems, with real consumers."""

import json
import re
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.request import HTTPCookieProcessor, build_opener

import pytest

from postroom.brokers.connect import connect
from testbed.rabbit import RabbitNode, free_ports
from testbed.waiting import TIMEOUT
from tests import forked
from tests.forked import Process
from tests.operate.health.alert_receivers import FAST_ALERTS_SCRIPT, Webhook, webhook  # noqa: F401
from tests.operate.health.monitored_queues import check, consuming, publish
from tests.project import Project, eventually


def edit(project: Project, module: str, old: str, new: str) -> None:
    file = project.folder / "shop" / f"{module}.py"
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new, 1))


@contextmanager
def running(project: Project, *words: str) -> Iterator[Process]:
    process = forked.start(["-c", project.prelude + FAST_ALERTS_SCRIPT, *words], project.folder, project.environment)
    try:
        yield process
    finally:
        process.terminate()
        process.communicate(timeout=TIMEOUT)


def first_page(project: Project) -> str:
    """Returns the first page of ``postroom dashboard``."""
    words = ["-m", "postroom", "dashboard", "--listen", str(free_ports(1)[0])]
    with (
        tempfile.NamedTemporaryFile() as log,
        Process(words, project.folder, project.environment, (log, log, log)) as server,
    ):
        try:
            eventually(lambda: "token=" in Path(log.name).read_text(), server)
            address = re.findall(r"http\S+token=\S+", Path(log.name).read_text())[0]
            return str(build_opener(HTTPCookieProcessor()).open(address, timeout=TIMEOUT).read().decode())
        finally:
            server.terminate()
            server.wait(TIMEOUT)


@pytest.mark.medium
def test_without_an_application_it_says_what_was_not_checked(local: Project) -> None:
    local.ok("declare", local.invites)
    with consuming(local) as consumer:
        eventually(lambda: check(local, "problems", local.invites).status == 0, consumer)
        assert "not checked" not in check(local, "problems", local.invites).out
        del local.environment["POSTROOM_APP"]
        output = check(local, "problems", local.invites, "--broker", local.broker).out
        assert "no problems in 1 queue; schedules and the application's database were not checked" in output


@pytest.mark.medium
def test_dead_letters_name_their_error_and_end_when_they_are_dropped(local: Project) -> None:
    local.ok("declare", local.invites)
    with consuming(local) as consumer:
        publish(local, 14, 13, 14, 14)
        eventually(lambda: local.broker_figures(local.invites).dead == 4, consumer)
        output = check(local, "problems", local.invites).out
        assert "Every job is failing" in output
        assert "4 dead letters. They have 2 different errors. The most frequent occurred 3 times" in output
        assert "Most frequent error: KeyError: … [dead-letters]" in output
        local.ok("dead", "drop", local.invites, "--all", "--yes")
        eventually(lambda: check(local, "problems", local.invites).status == 0, consumer)
        assert "failing" not in local.command("doctor").out


@pytest.mark.slow
def test_a_backlog_names_the_key_that_floods_it_only_in_private(local: Project) -> None:
    edit(local, "queues", "max_attempts=1", 'search_by=["email"]')
    edit(local, "workers", "    if event.team == 13:", "    import time; time.sleep(0.3)\n    if event.team == 13:")
    with consuming(local) as consumer:
        publish(local, *range(100, 1100))
        eventually(lambda: "One key is flooding the queue, with 100 %" in check(local, "queues").out, consumer)
        assert "a@example.com" not in check(local).out
        assert "Key email=a@example.com is flooding" in local.command("doctor").out


@pytest.mark.slow
def test_a_flood_that_a_limit_holds_back_is_shown_until_it_is_purged(local: Project) -> None:
    edit(local, "queues", "max_attempts=1", 'rate="1/m", limit_by=lambda event: event.email')
    with consuming(local) as consumer:
        publish(local, *range(100, 300))
        eventually(lambda: local.broker_figures(local.invites).ready == 199, consumer)
        eventually(lambda: "One tenant has 199 jobs waiting" in check(local, "queues").out, consumer)
        assert f"postroom peek {local.invites}" in check(local).out
        page = first_page(local)
        assert "has 199 jobs waiting, and may start one job every minute." in page
        assert "The queue is 3 hours behind" in page
        assert re.search(r"about 3 h[^<]* to clear", page)
        local.ok("purge_queue", local.invites, "--yes")
        assert check(local, "queues").status == 0


@pytest.mark.slow
def test_a_job_that_two_deploys_cut_off_is_reported(project: Project) -> None:
    edit(project, "workers", "    if event.team == 13:", "    import time; time.sleep(200)\n    if event.team == 13:")
    publish(project, 1)
    project.environment["POSTROOM_RELEASE"] = "v7"

    def runs() -> bool:
        with closing(connect(project.broker)) as broker:
            reports = broker.reports({project.invites: 1}, 2)
        return any(report.running and report.release == "v7" and report.processes[0].memory for report in reports)

    for times in (1, 2):
        with running(project, "process_queue", "--queue", project.invites, "--grace", "0.1") as consumer:
            eventually(runs, consumer)
        assert ("[cut-off]" in check(project, "worker").out) is (times == 2)
    output = check(project).out
    assert re.search(r"interrupted job \w+ 2 times. .* only 100 ms, .* Set --grace to 300,", output)


@pytest.mark.slow
def test_check_metrics_doctor_dashboard_and_alerts_show_the_same_problems(local: Project, webhook: Webhook) -> None:  # noqa: F811
    local.retry_after_an_hour()
    edit(
        local,
        "workers",
        "@assign_queue(invites)",
        f'@assign_queue("{local.idle}")\ndef rest(_): ...\n\n@assign_queue(invites)',
    )
    local.ok("declare")
    local.ok("pause", local.idle, "--reason", "for the migration")
    local.environment["POSTROOM_ALERTS"] = webhook.address
    with running(local, "process_queue", "--all") as consumer:
        publish(local, *[7, 13, 7] * 10)
        eventually(lambda: local.empty(local.invites) and local.broker_figures(local.invites).delayed == 10, consumer)
        expected_texts = {
            (local.invites, "often-failing"): "33 % of attempts are failing. 10 of 30",
            (local.idle, "paused"): "for the migration",
        }
        check_lines = re.findall(r"^\w+: (\S+): (.*) \[([\w-]+)\]", check(local).out, re.MULTILINE)
        assert {(queue, state) for queue, _, state in check_lines} == set(expected_texts)
        assert "Error: ValueError: no team" in check(local, "worker").out
        metric_labels = re.findall(
            r'^postroom_problem\{queue="(.*?)",state="(.*?)"', local.ok("metrics"), re.MULTILINE
        )
        assert set(metric_labels) == set(expected_texts)
        findings = [json.loads(line) for line in local.ok("doctor", "--json").splitlines()]
        doctor_texts = {finding["about"]: finding["what"] for finding in findings if finding["level"] != "ok"}
        assert set(doctor_texts) == {f"queue {queue}" for queue, _ in expected_texts}
        page = first_page(local).replace("</strong>", "")  # It ends a problem's headline.
        assert "No problems" not in page
        for (queue, _), words in expected_texts.items():
            assert words in page
            assert words in doctor_texts[f"queue {queue}"]
            assert any(subject == queue and words in description for subject, description, _ in check_lines)
        eventually(lambda: bool(webhook.problems), consumer)
        assert webhook.problems == [(local.invites, "often-failing")]  # a short pause sends no alert


@pytest.mark.slow
@pytest.mark.parametrize("project", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_all_report_a_queue_that_the_application_does_not_know(
    project: Project,
    webhook: Webhook,  # noqa: F811
    request: pytest.FixtureRequest,
) -> None:
    on_rabbitmq = project.broker.startswith("amqp")  # which does not tell how old an event is
    level, in_doctor = ("WARNING", "warning") if on_rabbitmq else ("CRITICAL", "problem")
    if on_rabbitmq:
        request.getfixturevalue("quick_statistics")
        node = request.getfixturevalue("rabbit_node")
        project.broker = project.environment["POSTROOM_BROKER"] = node.add_vhost(project.invites)
        project.environment["POSTROOM_MANAGEMENT"] = node.management_url
    project.ok("declare")
    edit(project, "__init__", "", "from postroom.base.policy import checks\nchecks.ABANDONED = 0.0\n")
    enqueue = "from postroom import job\n@job\ndef refund() -> None: ...\nrefund.enqueue()"
    assert forked.run(["-c", enqueue], project.folder, project.environment).returncode == 0
    project.environment["POSTROOM_ALERTS"] = webhook.address
    description = "No worker is running for this queue. 1 job is waiting. This application has no function"
    with running(project, "process_queue", "--all") as consumer:
        eventually(lambda: project.broker_figures(project.invites).consumers == 1, consumer)
        eventually(lambda: f"PROBLEMS {level} - refund: {description}" in check(project).out, consumer)
        assert f"CONSUMERS {level} - refund: " in check(project, "consumers").out
        findings = [json.loads(line) for line in project.command("doctor", "--json").out.splitlines()]
        assert [finding["level"] for finding in findings if description in finding["what"]] == [in_doctor]
        eventually(lambda: description in first_page(project).replace("</strong>", ""), consumer)
        page = first_page(project)
        assert "no workers" in page.partition('id="queue-refund"')[2].partition("</tr>")[0]
        eventually(lambda: ("refund", "no-consumers") in webhook.problems, consumer)


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_the_list_says_that_rabbitmq_cannot_list_its_queues(rabbit_node: RabbitNode, tmp_path: Path) -> None:
    project = Project(tmp_path, rabbit_node.add_vhost(tmp_path.name))
    gap = "policies and queues that the application does not declare were not checked"
    project.ok("declare")
    with consuming(project):
        assert f"no problems in 1 queue; {gap}" in check(project).out
        assert gap in project.command("doctor").out
        assert gap in first_page(project)
        assert "policies were not checked" in project.command("check", "problems", project.invites).out
        project.environment["POSTROOM_MANAGEMENT"] = rabbit_node.management_url.replace("//", "//guest:wrong@")
        assert "management API, which does not answer" in project.command("check", "problems").out
        project.environment["POSTROOM_MANAGEMENT"] = rabbit_node.management_url
        assert "no problems in 1 queue |" in check(project).out
