"""Runs each subcommand of ``postroom`` as a user would."""

import json
import re
import signal
import subprocess
import sys

import pytest

from postroom.base.wire.headers import DIED, NAME, NEWER_SINCE, PUT_OFF, REASON
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from testbed.waiting import TIMEOUT
from tests.project import Project, eventually

TEAM_7 = '{"email":"ada@example.com","team":7}'
TEAM_13 = '{"email":"ada@example.com","team":13}'


@pytest.mark.medium
def test_publish_peek_and_queues_tell_the_same(project: Project) -> None:
    event_id = project.ok("publish", project.invites, TEAM_7).strip()
    assert re.fullmatch("[0-9A-Z]{26}", event_id)
    (line,) = project.ok("peek", project.invites, "--json").splitlines()
    event = json.loads(line)
    assert event["id"] == event_id
    assert event["payload"] == {"email": "ada@example.com", "team": 7}
    assert event["attempt"] == 1
    assert event_id in project.ok("peek", project.invites)
    assert event_id in project.ok("peek", project.invites, "--payload", "ada@example.com")
    assert "no job with 'eve' is ready" in project.ok("peek", project.invites, "--payload", "eve")
    assert project.figures(project.invites)["ready"] == 1
    assert re.search(rf"{project.invites} +1 ", project.ok("queues", project.invites))


@pytest.mark.medium
def test_publish_streams_lines_and_stops_at_a_bad_one(project: Project) -> None:
    lines = "".join(f'{{"email": "x", "team": {n}}}\n' for n in range(2500))
    assert project.ok("publish", project.invites, stdin=lines + "\n") == f"2,500 jobs enqueued in {project.invites}\n"
    refused = project.command("publish", project.invites, stdin=f'{TEAM_7}\n\n{{"email": 3}}\n{TEAM_7}\n')
    assert refused.status == 1
    assert re.fullmatch(
        r"postroom: line 3: .*email must be a text\. 1 job enqueued, but not this line .*it\n", refused.err
    )
    refused = project.command("publish", project.invites, stdin=f"{TEAM_7}\n{{\n")
    assert "line 2: not JSON" in refused.err
    assert "1 job enqueued" in refused.err
    assert project.figures(project.invites)["ready"] == 2502


@pytest.mark.medium
def test_publish_reads_files_as_other_programs_save_them(local: Project) -> None:
    """And what is printed is JSON, also if the output has few characters."""
    (local.folder / "events").write_bytes(f'{{"email": "zoë", "team": 7}}\r\n\r\n{TEAM_7}'.encode("utf-8-sig"))
    command = f"set -e; {sys.executable} -m postroom publish {local.invites} < events\n"
    command += f"{sys.executable} -m postroom peek {local.invites} --json"
    env = {**local.environment, "PYTHONIOENCODING": "ascii"}
    done = subprocess.run(["sh", "-c", command], cwd=local.folder, env=env, capture_output=True, timeout=TIMEOUT)
    published, *events = done.stdout.decode("ascii").splitlines()
    assert published == f"2 jobs enqueued in {local.invites}", done.stderr
    assert [json.loads(event)["payload"]["email"] for event in events] == ["zoë", "ada@example.com"]


@pytest.mark.parametrize("value", [[{"email": "x", "team": 7}], {"email": "x", "team": 7}])
@pytest.mark.parametrize("indent", [None, 2])
def test_publish_says_that_each_line_is_one_event(local: Project, value: object, indent: int | None) -> None:
    published = local.command("publish", local.invites, stdin=json.dumps(value, indent=indent))
    if isinstance(value, dict) and indent is None:
        assert published.status == 0
    else:
        assert re.search(r"line 1: .*; each line is one job .* 0 jobs enqueued", published.err)


@pytest.mark.slow
def test_queues_are_watched_until_the_user_stops_it(local: Project) -> None:
    local.ok("publish", local.invites, TEAM_7)
    watching = local.start("queues", local.invites, "--watch", "--json")
    eventually(lambda: watching.written()[0].count("\n") >= 2, watching)
    watching.send_signal(signal.SIGINT)
    assert watching.wait(TIMEOUT) == 130
    lines = map(json.loads, watching.written()[0].splitlines())
    assert {line["queues"][0]["ready"] for line in lines} == {1}


def test_publish_takes_an_id_and_a_delay(local: Project) -> None:
    assert local.ok("publish", local.invites, "--job-id", "mine", "--delay", "60", TEAM_7) == "mine\n"
    assert local.figures(local.invites)["delayed"] == 1


@pytest.mark.medium
def test_delayed_events_are_taken_back_by_the_beginning_of_their_ids(local: Project) -> None:
    for event in ("report-7", "report-8", "report"):
        local.ok("publish", local.invites, "--job-id", event, "--delay", "60", TEAM_7)
    refused = local.command("cancel", local.invites, "report-")
    assert (refused.status, refused.out) == (1, "")
    assert f"several jobs begin with 'report-', 'report-7' of {local.invites} and 'report-8' of" in refused.err
    assert local.ok("cancel", local.invites, "report") == "report is cancelled\n"
    assert local.ok("cancel", local.invites, "report-7") == "report-7 is cancelled\n"
    assert local.ok("cancel", local.invites, "rep") == "report-8 is cancelled\n"
    assert "has run, is running, or does not exist" in local.command("cancel", local.invites, "rep").err


@pytest.mark.medium
def test_failed_events_run_now_after_the_fix(local: Project) -> None:
    local.retry_after_an_hour()
    local.ok("publish", local.invites, "--job-id", "planned", "--delay", "3600", TEAM_7)
    local.ok("publish", local.invites, stdin=f"{TEAM_13}\n" * 3)
    local.consume_until(lambda: local.broker_figures(local.invites).delayed == 4)
    shown = local.ok("peek", local.invites, "--delayed")
    assert re.search(r" 2  ValueError: no team \S*13 +\{.*13\}", shown)
    assert re.search(r"planned .* 1  \S  ", shown)
    assert shown.endswith("13\n")  # the traceback
    assert local.ok("retry", local.invites, "--all") == f"3 jobs of {local.invites} are due\n"
    workers = local.folder / "shop" / "workers.py"
    workers.write_text(workers.read_text().replace("== 13", "== 0"))
    local.consume_until(lambda: local.broker_figures(local.invites).delayed == 1 and local.empty(local.invites))
    assert local.ok("retry", local.invites, "plan") == "planned is due\n"
    assert "is neither retrying nor scheduled" in local.command("retry", local.invites, "planned").err
    assert local.broker_figures(local.invites).ready == 1
    assert local.command("retry", local.invites).status == 2


@pytest.mark.parametrize("headers", [{PUT_OFF: 1}, {NEWER_SINCE: 1.0}], ids=["limit", "newer code"])
def test_jobs_that_a_worker_has_postponed_run_now(local: Project, headers) -> None:
    broker = connect(local.broker)
    sent = [Message(new_id(), b"1", {}, 0.0), Message(new_id(), b"1", headers, 0.0)]
    broker.publish(local.invites, sent, 3600, 30)
    broker.close()
    assert local.ok("retry", local.invites, "--all") == f"1 job of {local.invites} is due\n"


@pytest.mark.parametrize("command", [("retry", "--all"), ("search", "--retry", "--yes", "--queue")])
def test_the_retry_of_a_celery_task_runs_now_but_a_countdown_stays(local: Project, command: tuple[str, ...]) -> None:
    broker = connect(local.broker)
    body = b'{"task":"pay","headers":{"retries":%d}}'
    sent = [Message(new_id(), body % count, {NAME: "pay"}, 0.0) for count in (0, 1, 2)]
    broker.publish(local.invites, sent, 3600, 30)
    broker.close()
    assert f"2 jobs of {local.invites}" in local.ok(*command, local.invites)
    assert local.broker_figures(local.invites).ready == 2


@pytest.mark.medium
def test_purge_asks_first_and_prints_the_count(project: Project) -> None:
    project.ok("publish", project.invites, stdin=f"{TEAM_7}\n" * 3)
    refused = project.command("purge_queue", project.invites)
    assert refused.status == 2
    assert "--yes" in refused.err
    assert project.on_terminal("purge_queue", project.invites, typed="n\n").status == 1
    assert project.figures(project.invites)["ready"] == 3
    shown = project.on_terminal("purge_queue", project.invites, typed="y\n")
    assert "Delete 3 jobs " in shown.out
    assert shown.out.endswith(f"3 jobs of {project.invites} deleted\n")
    assert project.figures(project.invites)["ready"] == 0
    output = project.ok("purge_queue", project.invites, "--yes")
    assert output == f"0 jobs of {project.invites} deleted\n"


@pytest.mark.medium
def test_purge_all_empties_every_queue(project: Project) -> None:
    project.ok("publish", project.invites, stdin=f"{TEAM_7}\n" * 3)
    for words in ((), ("--all", project.invites)):
        assert "either one queue or --all" in project.command("purge_queue", *words, "--yes").err
    assert f"3 jobs of {project.invites} deleted\n" in project.ok("purge_queue", "--all", "--yes")
    assert project.figures(project.invites)["ready"] == 0


@pytest.mark.medium
def test_the_queue_of_a_renamed_job_is_found_and_removed(project: Project) -> None:
    old = project.invites
    project.ok("publish", old, TEAM_7)
    assert "still declares" in project.command("purge_queue", old, "--remove", "--yes").err
    declarations = project.folder / "shop" / "queues.py"
    declarations.write_text(declarations.read_text().replace(old, f"new-{old}"))
    assert "ada@example.com" in project.ok("peek", old)
    assert "--yes" in project.command("purge_queue", old, "--remove").err
    refused = project.on_terminal("purge_queue", old, "--remove", typed="n\n")
    assert f"Remove {old} with 1 job and 0 dead letters permanently?" in refused.out
    assert project.figures(old)["ready"] == 1
    project.ok("purge_queue", old, "--remove", "--yes")
    assert "there is no queue" in project.command("queues", old).err


@pytest.mark.slow
def test_a_paused_queue_with_a_worker_is_not_removed(project: Project) -> None:
    worker = project.start("worker")
    try:
        project.ok("publish", project.invites, TEAM_7)
        eventually(lambda: project.empty(project.invites), worker)
        project.ok("pause", project.invites)
        del project.environment["POSTROOM_APP"]
        assert "a worker still serves" in project.command("purge_queue", project.invites, "--remove", "--yes").err
    finally:
        worker.terminate()
        worker.communicate(timeout=TIMEOUT)


def test_purge_deletes_delayed_jobs(project: Project) -> None:
    project.ok("publish", project.invites, TEAM_7)
    project.ok("publish", project.invites, TEAM_7, "--delay", "2m")
    if project.broker.startswith("amqp"):
        assert "scheduled jobs of all queues together: " in project.ok("queues", project.invites)
    assert project.ok("purge_queue", project.invites, "--yes") == f"2 jobs of {project.invites} deleted\n"


@pytest.mark.medium
@pytest.mark.parametrize(
    "project",
    [
        "sqlite",
        pytest.param("postgresql", marks=[pytest.mark.postgres, pytest.mark.slow]),
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
    ],
    indirect=True,
)
def test_the_dead_are_listed_shown_requeued_and_dropped(project: Project) -> None:
    project.bury(13, 13, 14)
    queue = project.invites
    letters = [json.loads(line) for line in project.ok("dead", "list", queue, "--json").splitlines()]
    assert [letter["attempts"] for letter in letters] == [1, 1, 1]
    assert "KeyError" in letters[2]["reason"]
    listed = project.ok("dead", "list", queue, "--error", "keyERROR")
    assert letters[2]["id"] in listed
    assert letters[0]["id"] not in listed
    assert "the latest 1 of 3" in project.ok("dead", "list", queue, "-n", "1")

    shown = project.ok("dead", "show", queue, letters[2]["id"])
    assert '"email": "2@example.com"' in shown
    assert "Traceback (most recent call last)" in shown
    assert "KeyError: 'fourteen'" in shown
    whole = json.loads(project.ok("dead", "show", queue, letters[0]["id"], "--json"))
    assert whole["payload"]["team"] == 13

    assert project.ok("dead", "requeue", queue, "--error", "fourteen") == f"1 dead letter of {queue} requeued\n"
    assert project.ok("dead", "requeue", queue, letters[0]["id"]) == f"1 dead letter of {queue} requeued\n"
    assert (project.figures(queue)["ready"], project.figures(queue)["dead"]) == (2, 1)
    assert project.command("dead", "drop", queue, "--all").status == 2
    assert project.ok("dead", "drop", queue, "--all", "--yes") == f"1 dead letter of {queue} dropped\n"
    assert "no dead letters" in project.ok("dead", "list", queue)


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_dead_letters_of_all_queues_are_grouped_by_error(
    local: Project, kind: str, request: pytest.FixtureRequest
) -> None:
    if kind == "rabbitmq":
        node = request.getfixturevalue("rabbit_node")
        local.environment["POSTROOM_BROKER"] = local.broker = node.add_vhost(new_id())
    reasons = [*(f"ValueError: no user {n} in 'team {n}'" for n in range(3000)), "KeyError: 'x'"]
    broker = connect(local.broker)
    letters = [Message(new_id(), b"1", {REASON: reason, DIED: 7.0}, 1.0) for reason in reasons]
    broker.add_dead(local.invites, letters)
    broker.add_dead(local.idle, letters[:1])
    broker.close()
    rows = local.ok("dead", "list").splitlines()[1:]
    assert [row.split()[:2] for row in rows] == [[local.idle, "1"], [local.invites, "3,000"], [local.invites, "1"]]
    assert "no user 2999 in" in rows[1]
    assert len(local.ok("dead", "list", "--error", "keyerror", "--json").splitlines()) == 1
    assert "1 of 3 errors" in local.ok("dead", "list", "-n", "1")
    assert "which queue?" in local.command("dead", "show").err


@pytest.mark.medium
def test_all_dead_letters_about_a_person_are_found_and_dropped(local: Project) -> None:
    broker = connect(local.broker)
    for queue in (local.invites, local.idle):
        broker.add_dead(
            queue, [Message(new_id(), b'{"to": "%s@example.com"}' % name, {}, 1.0) for name in (b"ada", b"nada")]
        )
    broker.close()
    assert len(local.ok("dead", "list", local.idle, "--payload", "Ada@example.com", "--json").splitlines()) == 1
    assert "which queue?" in local.command("dead", "drop", "--all", "--yes").err
    asked = local.on_terminal("dead", "drop", "--payload", "ada@example.com", typed="n\n").out
    assert "2 dead letters with 'ada@example.com' will be deleted permanently" in asked
    assert "must be a whole value" in local.command("dead", "drop", "--payload", "example.com", "--yes").err
    dropped = local.on_terminal("dead", "drop", "--payload", "ada@example.com", typed="y\n").out
    assert dropped.endswith("2 dead letters of all queues dropped\n")
    assert [local.figures(queue)["dead"] for queue in (local.invites, local.idle)] == [1, 1]


@pytest.mark.medium
def test_an_id_may_be_shortened_while_it_is_unique(local: Project) -> None:
    local.bury(13, 13)
    first, second = (
        json.loads(line)["id"] for line in local.ok("dead", "list", local.invites, "--json").splitlines()
    )
    several = local.command("dead", "show", local.invites, first[:2])
    assert several.status == 1
    assert "give more of the id" in several.err
    assert "no dead letter with the id 'zz'" in local.command("dead", "drop", local.invites, "zz").err
    unique = next(first[:n] for n in range(1, 27) if not second.startswith(first[:n]))
    assert first in local.ok("dead", "show", local.invites, unique)
    assert local.ok("dead", "drop", local.invites, unique) == f"1 dead letter of {local.invites} dropped\n"


@pytest.mark.medium
def test_pause_and_resume_change_the_listed_state(project: Project) -> None:
    project.ok("publish", project.invites, TEAM_7)
    assert f"postroom resume {project.invites}" in project.ok("pause", project.invites)
    assert project.figures(project.invites)["paused"]
    assert "PAUSED" in project.ok("queues", project.invites)
    project.ok("pause", project.invites)
    project.ok("resume", project.invites)
    assert not project.figures(project.invites)["paused"]


@pytest.mark.medium
def test_queues_lists_without_an_application_where_the_broker_can(project: Project) -> None:
    project.ok("publish", project.invites, TEAM_7)
    del project.environment["POSTROOM_APP"]
    result = project.command("queues")
    if not project.broker.startswith("amqp"):
        assert project.invites in result.out
    else:
        assert result.status == 1
        assert "RabbitMQ cannot list its queues" in result.err
    assert project.figures(project.invites)["ready"] == 1
