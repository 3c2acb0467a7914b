"""Tests ``postroom check deploy`` as a team runs it: from the new release, on what the old one has stored."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from postroom.base.wire.message import new_id
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT
from tests import forked
from tests.operate.forecast.releases import Releases, summary
from tests.project import Project

pytestmark = pytest.mark.medium

OLD = """
    @job
    def deleted(order: int): record("deleted")

    @job(max_attempts=1)
    def buried(order: int): raise ValueError

    @job
    async def retyped(order: str): record("retyped")

    @job
    def upgraded(euros: int): record("upgraded")

    @job(queue="shared")
    def left(order: int): record("left")

    @job(queue="shared")
    def stays(order: int): record("stays")
"""
NEW = """
    @job
    async def retyped(order: int): record("retyped")

    @job(version=2, upgrade=lambda data, version: {"cents": 100 // data["euros"]})
    def upgraded(cents: int): record("upgraded")

    @job(queue="shared")
    def stays(order: int, note: str = ""): record("stays")
"""


@pytest.fixture
def releases(project: Project, request: pytest.FixtureRequest) -> Releases:
    """An application on each broker. The check reads every queue, so on RabbitMQ it has a virtual host of its own."""
    if project.broker.startswith("amqp"):
        project.environment["POSTROOM_BROKER"] = request.getfixturevalue("rabbit_node").add_vhost(new_id())
    return Releases(project)


@pytest.mark.parametrize("cost", ['"tokens"', 'lambda call: {5: 5}[call["tokens"]]'])
def test_it_lists_the_calls_that_a_new_cost_would_refuse(releases: Releases, cost: str) -> None:
    releases.write("@job\ndef ask(tokens: int): pass")
    releases.run("ask.enqueue_many([(5,), (50_000,)])")

    releases.write(f'@job(cost={cost}, cost_rate="10000/m")\ndef ask(tokens: int): pass')
    report = releases.check()

    assert report["level"] == "CRITICAL"
    assert [(each["fault"], each["count"]) for each in report["findings"]] == [("wrong-cost", 1)]


def test_it_lists_the_calls_that_the_new_code_cannot_run(releases: Releases) -> None:
    releases.write(OLD)
    releases.run("buried.enqueue(1)")
    releases.work()
    releases.run("""
        deleted.enqueue(1)
        deleted.with_options(delay=3600).enqueue(2)
        retyped.with_options(job_id="first").enqueue("seven")
        upgraded.enqueue_many([(0,), (5,)])
        left.enqueue(1)
        stays.enqueue(1)
    """)
    assert releases.check()["findings"] == []

    releases.write(NEW)
    report = releases.check()

    assert report["level"] == "CRITICAL"
    assert summary(report) == {
        ("deleted", "job-gone", "waiting call", 2),
        ("buried", "job-gone", "dead letter", 1),
        ("retyped", "wrong-arguments", "waiting call", 1),
        ("upgraded", "wrong-arguments", "waiting call", 1),
        ("left", "job-gone", "waiting call", 1),
    }
    findings = {finding["job"]: finding for finding in report["findings"]}
    assert findings["retyped"]["example"] == "first"
    assert "ZeroDivisionError" in findings["upgraded"]["error"]
    assert 'formerly="shared/left"' in findings["left"]["fix"]
    assert releases.check("buried")["level"] == "WARNING"
    assert releases.effects() == []


@pytest.mark.rabbitmq
@pytest.mark.slow
def test_it_warns_of_the_calls_that_rabbitmq_does_not_show(local: Project, rabbit_node: RabbitNode) -> None:
    local.environment["POSTROOM_BROKER"] = rabbit_node.add_vhost(new_id())
    releases = Releases(local)
    releases.write(OLD)
    releases.run("deleted.enqueue_many([(number,) for number in range(1001)])")

    report = releases.check()

    assert (report["level"], report["checked"]["waiting call"]) == ("WARNING", 1000)
    assert "Only 1,000 of the 1,001 ready jobs of deleted" in report["gaps"][0]["what"]


FLOWS = """
    schedules = Schedules()

    def charge(order: int) -> str: return record("charge")
    def pack(part: int) -> int: return part
    def ship(order: int) -> str: return record("ship")

    @job
    def remind(user: int): pass

    @job
    def report(team: int): pass

    @flow
    def order(run: Run, order: int):
        run.step(charge, order)
        run.each(pack, [1, 2])
        run.wait_for("paid")
        run.step(ship, order)

    @flow
    async def trial(run: AsyncRun, user: int):
        print("a flow may print")
        write_output("and write output")
        await run.step(charge, user)
        await run.sleep(days=1)
        await run.step(ship, user)
"""
SET_SCHEDULES = """
    schedules.set("reminder", remind, {"user": 1}, every="1d")
    schedules.set("report", report, {"team": 1}, every="1d")
"""
WITH_DATABASE = """
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from postroom.sqlalchemy import bind, create_tables

engine = create_engine("sqlite:///shop.db")
bind(sessionmaker(engine))
create_tables(engine)
"""


def test_it_replays_flows_and_tries_schedules(releases: Releases) -> None:
    if releases.project.broker.startswith("amqp"):
        (releases.project.folder / "shop/__init__.py").write_text(WITH_DATABASE)
    releases.write(FLOWS)
    releases.run("order.enqueue_many([1, 2]); trial.enqueue(3)")
    releases.run(SET_SCHEDULES)
    releases.work()
    report = releases.check()
    assert (report["findings"], report["gaps"]) == ([], [])
    assert (report["checked"]["unfinished flow"], report["checked"]["schedule"]) == (3, 2)

    edited = FLOWS.replace("charge, order)", "charge, order + 1)").replace(
        "run.step(charge, user)", "run.step(ship, 0)"
    )
    releases.write(edited.replace("def remind", "def nudge").replace("team: int", "team: int, month: int"))
    report = releases.check()

    assert summary(report) == {
        ("order", "flow-changed", "unfinished flow", 2),
        ("trial", "flow-changed", "unfinished flow", 1),
        ("remind", "job-gone", "schedule", 1),
        ("report", "wrong-arguments", "schedule", 1),
    }
    assert {finding["step"] for finding in report["findings"] if finding["fault"] == "flow-changed"} == {"charge"}
    assert releases.effects() == ["charge"] * 3


def dump(file: Path) -> list[str]:
    with closing(sqlite3.connect(file)) as connection:
        return list(connection.iterdump())


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("run.step(charge, order)", "remind.enqueue(1); run.step(charge, order)", "uses the broker outside a step"),
        ("run.step(charge, order)", "trial.cancel('trial'); run.step(charge, order)", "uses the broker outside"),
        ("run.step(charge, order)", "run.sleep(60); run.step(charge, order)", "later checkpoints were not compared"),
        ("run.step(charge, order)", "{}[order]", "raised KeyError before its last checkpoint"),
        ("run.step(charge, order)", "pass", "no longer calls the finished step 'charge'"),
    ],
)
def test_it_writes_nothing_and_warns_of_a_replay_that_proves_nothing(
    local: Project, old: str, new: str, reason: str
) -> None:
    releases = Releases(local)
    releases.write(FLOWS)
    releases.run('order.enqueue(1); trial.with_options(job_id="trial").enqueue(3)')
    releases.work()
    releases.write(FLOWS.replace(old, new))
    before = dump(local.folder / "postroom.db")

    report = releases.check()

    assert report["level"] == "WARNING"
    assert summary(report) == {("order", "not-replayed", "unfinished flow", 1)}
    assert reason in report["findings"][0]["error"]
    assert dump(local.folder / "postroom.db") == before
    assert releases.effects() == ["charge"] * 2


def test_it_runs_no_step_of_a_flow_that_could_go_on(local: Project) -> None:
    releases = Releases(local)
    code = """
        def first() -> str: return record("first")
        def second() -> str:
            record("second")
            raise Retry(after=3600)

        @flow
        def plain(run: Run):
            run.step(first)
            run.step(second)

        @flow
        async def awaited(run: AsyncRun):
            await run.step(first)
            await run.step(second)
    """
    releases.write(code)
    releases.run("plain.enqueue(); awaited.enqueue()")
    releases.work()
    before = dump(local.folder / "postroom.db"), releases.effects()

    report = releases.check()

    assert (report["level"], report["checked"]["unfinished flow"]) == ("OK", 2)
    assert (dump(local.folder / "postroom.db"), releases.effects()) == before


def test_it_gives_up_a_replay_that_does_not_end(local: Project) -> None:
    releases = Releases(local)
    releases.write(FLOWS)
    releases.run("order.enqueue_many([1, 2])")
    releases.work()
    releases.write(FLOWS.replace("run.step(charge, order)", "__import__('time').sleep(3600)"))
    local.prelude = "from postroom.operate.forecast import flows\nflows.REPLAY_TIMEOUT = 0.2\n"

    out, _ = local.start("check", "deploy").communicate(timeout=TIMEOUT)

    assert out.startswith("POSTROOM DEPLOY WARNING - order: 2 unfinished flows that could not be checked")
    assert "has not ended within 0.2 s" in out


def test_it_finds_a_waiting_step_whose_function_is_gone(local: Project) -> None:
    releases = Releases(local)
    releases.write(FLOWS)
    releases.run("order.enqueue(1)")
    local.ok("declare", "order.steps")
    local.ok("pause", "order.steps")
    assert local.command("worker", "--until-empty").status == 1  # The steps are left.
    releases.write(FLOWS.replace("pack", "wrap"))

    assert ("shop.jobs:pack", "job-gone", "waiting call", 2) in summary(releases.check())


@pytest.mark.slow
def test_it_finds_a_task_of_celery_that_is_gone(local: Project) -> None:
    releases = Releases(local)
    local.environment["POSTROOM_CELERY"] = "shop.jobs:app"
    code = """
        import postroom.celery
        from celery import Celery
        app = Celery("shop", broker="postroom://")

        @app.task
        def kept(): pass

        @app.task
        def removed(): pass
    """
    releases.write(code)
    releases.run("kept.delay(); removed.delay(); kept.apply_async(queue='unlisted')")
    releases.write(code.replace("removed", "added"))

    report = releases.check()

    assert summary(report) == {("shop.jobs.removed", "job-gone", "waiting call", 1)}
    assert report["checked"]["waiting call"] == 3


def test_it_says_when_a_former_name_can_go(local: Project) -> None:
    releases = Releases(local)
    releases.write("""
        @job
        def mail(user: int): pass

        @job(limit=1)
        def bill(user: int): pass

        @flow
        def signup(run: Run):
            run.step(bill, 1)
            run.wait_for("confirmed")
    """)
    releases.run("signup.enqueue()")
    releases.work()
    releases.run("mail.enqueue(1)")
    releases.write("""
        @job(formerly="pay", once=True)
        def settle(user: int): pass

        @job(formerly=["mail", "post"])
        def send(user: int): pass

        @job("invoice", formerly="bill", limit=1)
        def bill(user: int): pass

        @flow(formerly="signup")
        def onboard(run: Run):
            run.step(bill, 1)
            run.wait_for("confirmed")
    """)

    lines = local.ok("check", "deploy").splitlines()

    assert lines[0].startswith("POSTROOM DEPLOY OK - this code fits the stored work: 1 waiting call, 1 unfinished")
    assert lines[1:] == [
        'OK: invoice: formerly="bill" must stay, for 1 unfinished flow.',
        'OK: onboard: formerly="signup" must stay, for 1 unfinished flow.',
        'OK: send: formerly="mail" must stay, for 1 waiting call.',
        'OK: send: formerly="post" can go, once no running program uses that name.',
        'OK: settle: formerly="pay" is needed only until the results, or the ids of once=True, under that name have '
        "expired.",
    ]


def test_it_leaves_out_the_queues_of_other_programs(local: Project) -> None:
    local.ok("publish", local.idle, "{}")
    assert local.ok("check", "deploy").startswith("POSTROOM DEPLOY OK - ")


def test_it_shows_its_progress_and_the_fix_on_a_terminal(local: Project) -> None:
    releases = Releases(local)
    releases.write(OLD)
    releases.run("deleted.enqueue_many([(number,) for number in range(200)])")
    releases.write(NEW)

    result = local.on_terminal("check", "deploy")

    assert result.status == 2
    assert "200 calls and flows checked …" in result.out
    assert "POSTROOM DEPLOY CRITICAL - deleted: 200 waiting calls whose job no longer exists | " in result.out
    assert '  fix: If you have renamed or moved it, give it formerly="deleted".' in result.out


def test_code_that_cannot_be_imported_is_unknown(local: Project) -> None:
    releases = Releases(local)
    releases.write("import missing_library")
    report = releases.check()
    assert report["level"] == "UNKNOWN"
    assert "missing_library" in report["gaps"][0]["what"]


SETTINGS = """
SECRET_KEY = "test"
USE_TZ = True
INSTALLED_APPS = ["postroom.django", "postroom.django.schedules", "postroom.processors.tasks", "shop"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
}
TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend"}}
"""
TASKS = """
from django.tasks import task

@task
def thumbnail(picture): pass

@task
def resize(picture): pass
"""


@pytest.mark.slow
def test_it_works_through_manage_py(local: Project) -> None:
    releases = Releases(local)
    (local.folder / "settings.py").write_text(SETTINGS)
    (local.folder / "shop/tasks.py").write_text(TASKS)
    (local.folder / "manage.py").write_text(
        "from django.core.management import execute_from_command_line\nexecute_from_command_line()"
    )
    environment = {name: value for name, value in local.environment.items() if name != "POSTROOM_APP"}
    environment["DJANGO_SETTINGS_MODULE"] = "settings"

    def manage(*arguments: str, status: int = 0) -> str:
        done = forked.run(["manage.py", *arguments], local.folder, environment)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout

    releases.write(FLOWS)
    manage("migrate")
    manage("shell", "-c", "from shop.jobs import *; order.enqueue(1); trial.enqueue(2)")
    manage("postroom", "worker", "--until-empty")
    manage(
        "shell",
        "-c",
        "from shop.tasks import *; thumbnail.enqueue(1); resize.enqueue(1); "
        "Schedule.objects.create(name='daily', queue='remind', payload={'user': 1}, every='1d')",
    )
    assert manage("postroom", "check", "deploy").startswith("POSTROOM DEPLOY OK")

    releases.write(FLOWS.replace("charge, user)", "charge, 0)").replace("def remind", "def nudge"))
    (local.folder / "shop/tasks.py").write_text(TASKS.replace("thumbnail", "preview").replace("(picture)", "(a, b)"))
    lines = manage("postroom", "check", "deploy", status=2).splitlines()

    assert [line for line in lines if line.startswith("CRITICAL")] == [
        "CRITICAL: remind: 1 schedule whose job no longer exists [job-gone]",
        "CRITICAL: shop.tasks.resize: 1 waiting call whose arguments no longer fit [wrong-arguments]",
        "CRITICAL: shop.tasks.thumbnail: 1 waiting call whose job no longer exists [job-gone]",
        "CRITICAL: trial: 1 unfinished flow that cannot continue, at the step charge [flow-changed]",
    ]
