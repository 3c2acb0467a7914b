"""``deploy``: each file is accepted by the program it is for."""

import difflib
import getpass
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import threading
from pathlib import Path

import pytest

from postroom.base.policy.checks import CheckState
from postroom.cli.explain import paragraph
from testbed.installed import require_program
from testbed.nagios import configure_nagios, wait_for_state
from testbed.supervisord import Supervisord
from testbed.waiting import TIMEOUT, eventually
from tests.core.consumer.stage import children
from tests.forked import Process
from tests.project import Project

OUTPUTS = ("supervisor", "systemd", "cron", "nagios", "prometheus")
MORE = """
@assign_queue("{queue}"{options})
def more(event: dict) -> None: ...
"""
LIVE = "from postroom import configure\nconfigure(live_secret='very secret ' * 4)\n"
OUTBOX = "from postroom import configure\nconfigure(outbox='shop:connect')\ndef connect(): ...\n"
NAMES = re.compile(
    r"(?:^\[\w+:|^# file: |(?:conf|cron)\.d/|^stdout_logfile=|--cron(?:-read)? |^ +(?:host_|command_)?name +)"
    r"([^\s\]\"]+)",
    re.MULTILINE,
)
"""What a printed file gives a name to, or writes."""


def add_queue(project: Project, queue: str, options: str = "") -> None:
    with (project.folder / "shop" / "workers.py").open("a") as file:
        file.write(MORE.format(queue=queue, options=options))


def add_job(project: Project, name: str, decorator: str, options: str = "") -> None:
    parameter = "run: Run" if decorator == "flow" else ""
    with (project.folder / "shop" / "workers.py").open("a") as file:
        file.write(f"from postroom import Run, flow, job\n@{decorator}({options})\ndef {name}({parameter}): ...\n")


def passed_on(project: Project, **more: str) -> None:
    """Further settings in the environment."""
    project.environment.update(more)


@pytest.mark.medium
@pytest.mark.parametrize("output", OUTPUTS)
def test_only_a_dedicated_queue_changes_a_file_and_no_line_of_others(local: Project, output: str) -> None:
    before = local.ok("deploy", output).splitlines()
    add_queue(local, "cups")
    assert local.ok("deploy", output).splitlines() == before
    add_queue(local, "kettles", ", dedicated=True")
    after = local.ok("deploy", output).splitlines()
    changes = difflib.SequenceMatcher(None, before, after, autojunk=False).get_opcodes()
    for kind, start, end, its_start, its_end in changes:
        if kind == "insert":
            assert "kettles" in "\n".join(after[its_start:its_end])
        elif kind != "equal":  # the list of supervisord's group is one line
            assert kind == "replace"
            assert end - start == 1
            assert [line.replace(",postroom-shop-queue@kettles", "") for line in after[its_start:its_end]] == before[
                start:end
            ]
    assert (after == before) == (output in ("cron", "nagios", "prometheus"))


@pytest.mark.parametrize("output", ["supervisor", "systemd"])
def test_the_pool_and_the_grace_period_go_to_the_consumer(local: Project, output: str) -> None:
    text = local.ok("deploy", output, "--processes", "4", "--threads", "8", "--grace", "3600")
    assert text.count("--grace=3600 --shared --processes=4 --threads=8") == 1
    assert set(re.findall(r"(?:stopwaitsecs|TimeoutStopSec)=(\d+)", text)) == {"3605"}


def test_the_grace_period_is_enough_for_the_longest_declared_timeout(local: Project) -> None:
    assert " worker --app=shop --grace=25 --shared" in local.ok("deploy", "systemd")
    add_queue(local, "exports", ", timeout=900")
    text = local.command("deploy", "systemd").out
    assert "--grace=900 " in text
    assert "TimeoutStopSec=905" in text


@pytest.mark.slow
@pytest.mark.parametrize("decorator", ["job", "flow"])
def test_a_declared_timeout_gets_its_grace_although_it_equals_the_default(local: Project, decorator: str) -> None:
    add_job(local, "first", decorator)
    assert "--grace=25 " in local.ok("deploy", "systemd")
    add_job(local, "second", decorator, "timeout=300")
    assert "--grace=300 " in local.command("deploy", "systemd").out


def test_every_worker_gets_the_max_concurrency(local: Project) -> None:
    add_job(local, "export", "job", "dedicated=True")
    text = local.ok("deploy", "supervisor", "--max-concurrency", "256")
    assert text.count(" worker --app=shop --grace=25 --max-concurrency=256 ") == 2
    assert "sizes itself" in local.command("deploy", "supervisor", "--max-concurrency=9", "--threads=2").err


@pytest.mark.medium
def test_the_jobs_that_hold_up_a_restart_are_named(local: Project) -> None:
    add_job(local, "film", "job", "timeout=3000, dedicated=True")
    add_job(local, "mail", "job", "timeout=10, queue='low'")
    add_job(local, "export", "job", "timeout=1800, queue='low'")
    add_job(local, "trip", "flow", "timeout=None")
    warning = local.command("deploy", "supervisor").err
    assert "for trip (no timeout), export (1800 s), and that worker" in warning
    assert "dedicated=True" in warning
    local.ok("deploy", "supervisor", "--exclude=low", "--exclude=trip")


def test_systemd_passes_a_reload_to_every_service(local: Project) -> None:
    text = local.ok("deploy", "systemd")
    assert "new code: sudo systemctl reload postroom-shop.target" in text
    for line in ("ReloadPropagatedFrom=postroom-shop.target", "ExecReload=/bin/kill -HUP $MAINPID"):
        assert text.count(line) == text.count("[Service]")


def test_the_programs_can_read_their_home_and_have_a_grace_period(local: Project) -> None:
    """PostgreSQL's client looks for certificates in the home, and Celery's tasks have no grace period by default."""
    units, programs = (local.ok("deploy", output, "--user", "shopper") for output in ("systemd", "supervisor"))
    assert set(re.findall(r"ProtectHome=(.*)", units)) == {"read-only"}
    assert 'HOME="/home/shopper"' in programs
    assert (units + programs).count(" --grace=25 ") == (units + programs).count(" worker --app=") > 0


@pytest.mark.medium
def test_two_applications_on_one_server_share_no_name(local: Project) -> None:
    """Otherwise the files of the second would replace those of the first, and its workers."""
    add_queue(local, "kettles", ", dedicated=True")
    shutil.copytree(local.folder / "shop", local.folder / "cellar" / "wine")
    for output, count in (("supervisor", 6), ("systemd", 3), ("cron", 4), ("nagios", 9), ("prometheus", 4)):
        one, other = (set(NAMES.findall(local.ok("deploy", output, "--app", app))) for app in ("shop", "cellar.wine"))
        assert len(one) == count, one
        assert {name.replace("postroom-shop", "postroom-cellar-wine") for name in one} == other
        assert not one & other


def test_a_dedicated_flow_has_one_consumer_for_its_three_queues(local: Project) -> None:
    (local.folder / "shop" / "workers.py").write_text(
        "from postroom import flow\n@flow('trips', dedicated=True)\ndef book(run): ...\n"
    )
    assert "programs=postroom-shop-queue@trips\n" in local.command("deploy", "supervisor").out


def test_small_queues_share_a_consumer_and_an_executor(local: Project, supervisor: None) -> None:
    """Only a dedicated queue has a consumer to itself. Each queue is served once."""
    add_queue(local, "cups")
    add_queue(local, "spoons")
    add_queue(local, "films", ", timeout=None")
    add_queue(local, "kettles", ", dedicated=True")
    queues = [local.invites, "cups", "spoons", "films", "kettles"]
    with Supervisord(local.command("deploy", "supervisor").out) as its:
        eventually(lambda: [local.broker_figures(queue).consumers for queue in queues] == [1] * 5, its.log)
        eventually(lambda: len(its.pids()) == 2, its.log)
        executors = {name: len(children(pid)) for name, pid in its.pids().items()}
        assert executors == {"postroom-shop-shared": 1, "postroom-shop-queue@kettles": 1}


def test_systemd_lets_the_programs_write_a_bound_sqlite_database(local: Project) -> None:
    (local.folder / "shop" / "__init__.py").write_text(
        "import sqlalchemy, postroom.sqlalchemy\n"
        "postroom.sqlalchemy.bind(sqlalchemy.create_engine('sqlite:////srv/shop/instance/shop.db'))\n"
    )
    assert "ReadWritePaths=-/srv/shop/instance\n" in local.ok("deploy", "systemd")


@pytest.mark.medium
def test_files_repeat_settings_from_the_environment_but_not_from_the_application(local: Project) -> None:
    passed_on(local, POSTROOM_PUBLISH_TIMEOUT="2.5", POSTROOM_BROKER="sqlite:///one.db")
    where = f"sqlite:///{local.folder}/one.db"
    assert f'POSTROOM_BROKER="{where}",POSTROOM_PUBLISH_TIMEOUT="2.5"' in local.ok("deploy", "supervisor")
    systemd = local.ok("deploy", "systemd")
    assert f"Environment=POSTROOM_BROKER={where}\n" in systemd
    assert f"ReadWritePaths=-{local.folder}\n" in systemd
    del local.environment["POSTROOM_BROKER"], local.environment["POSTROOM_PUBLISH_TIMEOUT"]
    configure = "from postroom import configure\nconfigure(broker='amqp://app@mq1/a%2Fb', publish_timeout=3)\n"
    (local.folder / "shop" / "__init__.py").write_text(configure)
    for output in OUTPUTS:
        assert "POSTROOM_" not in local.ok("deploy", output, "--user=app").replace("POSTROOM_APP", "")


def test_the_settings_of_the_history_are_passed_on_without_a_password(local: Project) -> None:
    passed_on(local, POSTROOM_HISTORY="off", POSTROOM_HISTORY_SIZE="50000000")
    systemd = local.ok("deploy", "systemd")
    assert "Environment=POSTROOM_HISTORY=off\n" in systemd
    assert "Environment=POSTROOM_HISTORY_SIZE=50000000\n" in systemd
    passed_on(local, POSTROOM_HISTORY="sqlite:////srv/history/shop.db")
    assert "-/srv/history" in local.ok("deploy", "systemd")
    passed_on(local, POSTROOM_HISTORY="postgresql://app:hunter2@127.0.0.1:1/history")
    refused = local.command("deploy", "systemd")
    assert "would lack POSTROOM_HISTORY." in refused.err
    assert "hunter2" not in refused.out + refused.err


@pytest.mark.slow
def test_no_file_holds_a_password(local: Project) -> None:
    for setting, url in (("BROKER", "amqp://app:hunter2@mq1/prod"), ("MANAGEMENT", "http://app:hunter2@mq1:15672")):
        passed_on(local, **{"POSTROOM_BROKER": "amqp://app@mq1/prod", f"POSTROOM_{setting}": url})
        for output in OUTPUTS:
            result = local.command("deploy", output, "--user=app")
            if output != "nagios":  # It only reads files.
                assert result.status == 1
                assert f"would lack POSTROOM_{setting}." in result.err
            assert "hunter2" not in result.out + result.err
    del local.environment["POSTROOM_BROKER"], local.environment["POSTROOM_MANAGEMENT"]
    configure = "from postroom import configure\nconfigure(broker='amqp://app:hunter2@mq1/prod')\n"
    (local.folder / "shop" / "__init__.py").write_text(configure)
    for output in OUTPUTS:  # the application says it itself
        assert "hunter2" not in local.ok("deploy", output, "--user=app")


def test_the_live_server_runs_where_there_are_live_events(local: Project) -> None:
    assert "-live]" not in local.ok("deploy", "supervisor")
    (local.folder / "shop" / "__init__.py").write_text(LIVE)
    printed = local.ok("deploy", "supervisor")
    assert "[program:postroom-shop-live]" in printed
    assert "very secret" not in printed
    passed_on(local, POSTROOM_LIVE_SECRET="very secret " * 5)
    refused = local.command("deploy", "supervisor")
    assert "would lack POSTROOM_LIVE_SECRET." in refused.err
    assert "very secret" not in refused.out + refused.err


def test_what_cannot_be_deployed_is_an_error(local: Project) -> None:
    assert "nothing to deploy: use sqlite" in local.command("deploy", "cron", "--broker", "memory://").err
    (local.folder / "shop" / "workers.py").write_text("")
    assert "no queue of shop has a job or a handler" in local.command("deploy", "cron").err


@pytest.mark.parametrize("project", [pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_supervisord_restarts_the_workers_without_losing_a_job(project: Project, supervisor: None) -> None:
    secret = project.folder / "secret"
    secret.write_text("guest")
    passed_on(project, POSTROOM_BROKER=project.broker.replace("guest:guest@", "guest@"), POSTROOM_SECRETS=str(secret))
    add_queue(project, f"kettles-{project.invites}", ", dedicated=True")
    events = "".join(json.dumps({"email": f"{n}@example.com", "team": n % 10}) + "\n" for n in range(300))
    printed = project.ok("deploy", "supervisor", f"--user={getpass.getuser()}")
    with Supervisord(printed) as its:
        eventually(lambda: len(its.pids()) == 2, lambda: its.control("status") + its.log())
        before = its.pids()
        project.ok("publish", project.invites, stdin=events)
        output = its.control("restart", "postroom-shop:*")
        assert output.count("stopped") == output.count("started") == 2, output
        project.ok("publish", project.invites, stdin=events)
        eventually(lambda: project.empty(project.invites), its.log)
        assert not set(before.values()) & set(its.pids().values())
        assert project.figures(project.invites)["dead"] == 0
        assert "SIGKILL" not in its.log()


def test_systemd_accepts_the_printed_units(local: Project, systemd: None, tmp_path: Path) -> None:
    folder = tmp_path / "with space 100%$"
    folder.mkdir()
    (local.folder / "shop").rename(folder / "shop")
    local.folder = folder
    kettles = "kettles-and.cups"
    add_queue(local, kettles, ", dedicated=True")
    (folder / "shop" / "__init__.py").write_text(LIVE)
    printed = local.ok("deploy", "systemd", "--user", "daemon").replace("/etc/systemd/system", str(tmp_path))
    # As the file itself says how it is put into its places.
    subprocess.run(["awk", "/^# file: /{file=$3} file{print > file}"], input=printed, text=True, check=True)
    target = (tmp_path / "postroom-shop.target").read_text()
    assert "Wants=postroom-shop-shared.service\n" in target
    assert "Wants=postroom-shop-live.service\n" in target
    escaped = subprocess.run(["systemd-escape", "--", kettles], capture_output=True, text=True, check=True)
    instance = f"postroom-shop-queue@{escaped.stdout.strip()}.service"
    assert f"Wants={instance}\n" in target
    (tmp_path / instance).symlink_to(tmp_path / "postroom-shop-queue@.service")
    verified = subprocess.run(
        [
            "systemd-analyze",
            "verify",
            "--man=no",
            "--recursive-errors=no",
            str(tmp_path / "postroom-shop.target"),
            instance,
        ],
        env={**os.environ, "SYSTEMD_UNIT_PATH": f"{tmp_path}:"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert verified.returncode == 0, verified.stderr
    assert "postroom" not in verified.stderr


@pytest.mark.medium
def test_a_consumer_tells_systemd_that_it_consumes(local: Project, tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0postroom-test-{os.getpid()}")
        systemd.settimeout(TIMEOUT)
        passed_on(local, NOTIFY_SOCKET=f"@postroom-test-{os.getpid()}", WATCHDOG_USEC="300000")
        heard: list[bytes] = []

        def hear() -> None:
            """As it is said: what finds ten datagrams waiting is dropped."""
            while b"STOPPING=1" not in heard:
                heard.append(systemd.recv(100))

        process = local.start("process_queue", "--queue", local.invites)
        hearing = threading.Thread(target=hear)
        hearing.start()
        try:
            eventually(lambda: len(heard) >= 4)
            assert local.figures(local.invites)["consumers"] == 1
            process.terminate()
            assert process.wait(TIMEOUT) == 0
        finally:
            process.kill()
            process.communicate()
            hearing.join(2 * TIMEOUT)
        assert [heard[0], heard[-1], *set(heard[1:-1])] == [b"READY=1", b"STOPPING=1", b"WATCHDOG=1"]


@pytest.mark.slow
def test_cron_lines_write_the_state_files(local: Project, tmp_path: Path) -> None:
    lines = [line for line in local.ok("deploy", "cron", "--user", "nobody").splitlines() if line.startswith("*")]
    assert len(lines) == 3
    for line, check in zip(lines, ("worker", "queues", "problems"), strict=True):
        match = re.fullmatch(r"\* \* \* \* \* nobody (.+)", line)
        assert match is not None
        words = shlex.split(match[1])
        assert words[:3] == ["cd", str(local.folder), "&&"]
        assert words[words.index("check") :][:4] == ["check", check, "--cron", f"/var/lib/postroom-shop/{check}"]
        mine = match[1].replace("/var/lib/postroom-shop", str(tmp_path))
        ran = subprocess.run(["sh", "-c", mine], env=local.environment, capture_output=True, text=True, check=False)
        assert ran.stdout + ran.stderr == ""
        assert f"POSTROOM {check.upper()}" in (tmp_path / check).read_text()


@pytest.mark.medium
def test_prometheus_accepts_the_printed_configuration(local: Project, tmp_path: Path) -> None:
    (local.folder / "shop" / "__init__.py").write_text(OUTBOX)
    printed = local.ok("deploy", "prometheus")
    files = dict(re.findall(r"^# file: /\S+/postroom-shop[.-](\S+)\n(.*?)(?=^# file|\Z)", printed, re.M | re.S))
    assert set(files) == {"scrape.yml", "rules.yml", "metrics.service", "grafana.json"}
    assert json.loads(files["grafana.json"])["panels"]
    states = set(re.findall(r"runbook: postroom help (\S+)", files["rules.yml"]))
    assert {state.value for state in CheckState} - states == {"fine", "starting", "old-file"}
    runbooks = re.findall(r"runbook: postroom help (\S+)", files["rules.yml"])
    assert len(runbooks) == files["rules.yml"].count("alert: ")
    assert all(map(paragraph, runbooks))
    require_program(tool := "promtool", "prometheus")
    for what, name in (("config", "scrape.yml"), ("rules", "rules.yml")):
        (tmp_path / name).write_text(files[name])
        done = subprocess.run([tool, "check", what, tmp_path / name], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


def test_nagios_accepts_the_printed_configuration(local: Project, nagios: None, tmp_path: Path) -> None:
    config = configure_nagios(local.ok("deploy", "nagios"), tmp_path)
    shutil.copytree(local.folder / "shop", local.folder / "cellar")
    with (tmp_path / "postroom.cfg").open("a") as file:
        file.write(local.ok("deploy", "nagios", "--app", "cellar"))
    accepted = subprocess.run(["nagios4", "-v", str(config)], capture_output=True, text=True, check=False)
    assert accepted.returncode == 0, accepted.stdout
    assert "Total Warnings: 0" in accepted.stdout, accepted.stdout
    assert "Checked 6 services" in accepted.stdout, accepted.stdout


def test_a_running_nagios_shows_the_states(local: Project, nagios: None, tmp_path: Path) -> None:
    folder = tmp_path / "nagios"
    folder.mkdir()
    config = configure_nagios(local.ok("deploy", "nagios"), folder)
    command = (folder / "postroom.cfg").read_text().replace("/var/lib/postroom-shop", str(folder))
    (folder / "postroom.cfg").write_text(command)

    def cron() -> None:
        for check in ("worker", "queues", "problems"):
            local.command("check", check, "--cron", str(folder / check))

    cron()
    local.ok("publish", local.invites, '{"email": "ada@example.com", "team": 1}')
    with (folder / "output").open("w") as output:
        process = subprocess.Popen(["nagios4", str(config)], stdout=output, stderr=output)
    consumer: Process | None = None
    try:
        wait_for_state(folder, "worker", 2)
        consumer = local.start("process_queue", "--shared")
        eventually(lambda: local.command("check", "worker").status == 0)
        cron()
        wait_for_state(folder, "worker", 0)
        wait_for_state(folder, "queues", 0)
    finally:
        for each in (consumer, process):
            if each is not None:
                each.terminate()
                each.communicate(timeout=TIMEOUT)
