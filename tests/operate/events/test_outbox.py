"""Tests how an outbox appears in ``check``, ``queues`` and ``doctor``, and the commands that run a relay."""

import re
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from postroom.core.outbox.heartbeat_files import HeartbeatFiles
from testbed.nagios import configure_nagios
from testbed.supervisord import Supervisord
from testbed.waiting import TIMEOUT
from testbed.waiting import eventually as wait_until
from tests.operate.events.outbox_application import Shop
from tests.operate.health.monitored_queues import check
from tests.project import Project, Result, eventually


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    """With its tables."""
    new_shop = Shop(tmp_path)
    new_shop.ok("relay", "--create-tables")
    return new_shop


def sees(project: Project, *words: str) -> Result:
    return check(project, "outbox", *words)


@pytest.mark.medium
def test_the_check_notices_when_a_relay_starts_and_stops(shop: Shop) -> None:
    result = sees(shop)
    assert result.status == 1
    assert re.search("No relay is running.* The outbox is empty now", result.out)
    assert "[no-relay]; next: postroom worker" in result.out

    shop.commit(shop.invites, [45, 3])
    shop.commit(shop.idle, [2])
    result = sees(shop)
    assert result.status == 2
    expected_text = rf"{shop.invites}: 2 jobs are waiting in the outbox of shop:connect. The oldest has waited for "
    expected_text += r"\d\d seconds. The threshold is 30 seconds"
    assert re.search(expected_text, result.out)
    assert "No relay is running to move jobs to their queues. Start a worker, which includes a relay." in result.out
    assert "a relay. [no-relay]; next: postroom worker" in result.out
    assert f"'{shop.invites} depth'=2 '{shop.invites} lag'=" in result.out
    assert re.search(rf"'{shop.idle} depth'=1 '{shop.idle} lag'=[.\d]+s;30;120", result.out)
    assert sees(shop, shop.idle).status == 1

    relay = shop.start("relay")
    try:
        eventually(lambda: sees(shop).status == 0, relay)
        result = sees(shop)
        assert result.out.startswith("POSTROOM OUTBOX OK - 0 waiting, and 1 relay is running | ")
        assert f"'{shop.invites} lag'=0s;30;120" in result.out
        assert "'shop:connect relays'=1" in result.out
        assert shop.figures(shop.invites)["ready"] == 2
    finally:
        relay.terminate()
        relay.communicate(timeout=TIMEOUT)
    assert sees(shop).status == 1


@pytest.mark.medium
def test_an_event_may_wait_for_a_while_where_a_relay_runs(shop: Shop) -> None:
    shop.commit(shop.invites, [45])
    HeartbeatFiles(str(shop.file), TIMEOUT).beat("elsewhere:1")
    result = sees(shop)
    assert result.status == 1
    assert re.search(
        r"for \d\d seconds. The threshold is 30 seconds. \[outbox-late\]; next: postroom doctor", result.out
    )
    assert sees(shop, "--critical", "40").status == 2
    assert sees(shop, "--warning", "110").status == 0
    assert shop.command("check", "outbox", "--warning", "60", "--critical", "40").status == 3


@pytest.mark.medium
def test_the_problem_counts_the_events_so_that_alerts_notice_growth(shop: Shop) -> None:
    shop.commit(shop.invites, [45, 44, 43])
    program = (
        "import shop; from postroom.operate.health.service_checks import check_outbox;"
        "print([each.count for each in check_outbox([], (30, 120)).statuses])"
    )
    printed = subprocess.check_output([sys.executable, "-c", program], cwd=shop.folder, env=shop.environment)
    assert printed == b"[3]\n"


@pytest.mark.medium
def test_the_list_of_queues_shows_what_waits(shop: Shop) -> None:
    shop.ok("publish", shop.invites, '{"email": "ada@example.com", "team": 1}')
    shop.commit(shop.invites, [45, 3])
    shop.commit("ghost", [3700])
    lines = {line.split()[0]: line for line in shop.ok("queues").splitlines()}
    assert re.match(r"QUEUE +OUTBOX  READY  RUNNING", lines["QUEUE"])
    assert re.match(rf"{shop.invites} +2 \(\d\d s\) +1 ", lines[shop.invites])
    assert re.match(rf"{shop.idle} +0 +0 ", lines[shop.idle])
    assert re.match(r"ghost +1 \(1 h 1 min\) ", lines["ghost"]), "no process declares it"
    assert "ghost" in shop.ok("queues", "ghost")
    figures = shop.figures(shop.invites)
    assert (figures["outbox"], figures["ready"]) == (2, 1)
    assert 45 <= figures["outbox_oldest"] < 45 + TIMEOUT
    assert (shop.figures(shop.idle)["outbox"], shop.figures(shop.idle)["outbox_oldest"]) == (0, None)

    shop.environment["POSTROOM_BROKER"] = "amqp://guest@127.0.0.1:1/"
    away = shop.command("queues")
    assert away.status == 1
    assert re.search(r"ghost +1 \(1 h 1 min\) .*cannot connect", away.out), away
    assert "Traceback" not in away.err

    shop.environment["POSTROOM_BROKER"] = shop.broker
    shop.file.unlink()
    shop.file.mkdir()
    lost = shop.command("queues")
    assert lost.status == 0
    assert re.search(rf"{shop.invites} +\S +1 ", lost.out), lost
    assert lost.err == "postroom: shop:connect opened no connection to the outbox: unable to open database file\n"
    assert shop.command("queues", "--json").out.count('"outbox":null') == 2


@pytest.mark.medium
def test_the_doctor_checks_the_outbox(shop: Shop) -> None:
    assert re.search("No relay is running.* The outbox is empty", shop.ok("doctor"))
    shop.commit(shop.invites, [70, 3])
    ill = shop.command("doctor")
    assert ill.status == 1
    expected_text = r"problem  outbox shop:connect: No relay is running.* 2 jobs are waiting.* for \d\d seconds"
    assert re.search(expected_text, ill.out)
    assert "next step: postroom worker" in ill.out
    relay = shop.start("relay")
    try:
        fine = "ok       outbox shop:connect: The outbox is empty. 1 relay is running.\n"
        eventually(lambda: fine in shop.command("doctor").out, relay)
    finally:
        relay.terminate()
        relay.communicate(timeout=TIMEOUT)
    shop.file.unlink()
    assert "next step: postroom relay --create-tables" in shop.command("doctor").out


@pytest.mark.medium
@pytest.mark.parametrize(("age", "has_relay"), [(31, False), (121, True)])
def test_the_doctor_calls_a_problem_what_the_check_calls_critical(shop: Shop, age: int, has_relay: bool) -> None:
    shop.commit(shop.invites, [age])
    if has_relay:
        HeartbeatFiles(str(shop.file), TIMEOUT).beat("elsewhere:1")
    assert re.search("problem  outbox shop:connect: .*1 job is waiting", shop.command("doctor").out)
    assert sees(shop).status == 2


@pytest.mark.medium
def test_a_search_that_finds_nothing_mentions_the_outbox(shop: Shop) -> None:
    def said(*words: str) -> str:
        result = shop.command(*words)
        return result.out + result.err

    assert "outbox" not in said("search", "ada@example.com")
    shop.commit(shop.invites, [70, 3])
    expected_text = (
        "The outbox of shop:connect was not searched. It holds 2 jobs that the broker has not received yet."
    )
    assert expected_text in said("search", "ada@example.com")
    assert expected_text in said("job", "invite-7")
    assert expected_text not in said("search", "ada@example.com", "--queue", shop.idle)


@pytest.mark.medium
def test_the_worker_of_postroom_run_forwards_the_outbox(shop: Shop) -> None:
    shop.commit(shop.invites, [45])
    process = shop.start("run")
    try:
        eventually(lambda: sees(shop).status == 0, process)
        eventually(lambda: shop.empty(shop.invites), process)
        process.terminate()
        out, err = process.communicate(timeout=TIMEOUT)
    finally:
        process.kill()
    assert re.search(rf"^workers \| {shop.invites} \S+ succeeded in ", out, re.MULTILINE), out + err
    assert sees(shop).status == 1, "it has ended with the others"


@pytest.mark.medium
def test_postroom_run_starts_a_relay_for_an_application_without_jobs(shop: Shop) -> None:
    (shop.folder / "shop" / "workers.py").unlink()
    package = shop.folder / "shop" / "__init__.py"
    package.write_text(package.read_text().replace("configure(", "configure(programs={'web': 'sleep 600'}, "))
    process = shop.start("run")
    try:
        eventually(lambda: sees(shop).status == 0, process)
        process.terminate()
        out, err = process.communicate(timeout=TIMEOUT)
    finally:
        process.kill()
    assert re.search(r"^relay +\| .*relaying the outbox of shop:connect$", out, re.MULTILINE), out + err


@pytest.mark.medium
def test_the_files_for_production_check_the_outbox(shop: Shop) -> None:
    assert "relay" not in shop.ok("deploy", "supervisor")
    assert " --cron /var/lib/postroom-shop/outbox " in shop.ok("deploy", "cron")
    assert "check_command               postroom-shop-outbox\n" in shop.ok("deploy", "nagios")
    shop.environment["POSTROOM_OUTBOX"] = "shop:connect"
    assert 'POSTROOM_OUTBOX="shop:connect"' in shop.ok("deploy", "supervisor")


@pytest.mark.medium
def test_no_command_mentions_an_outbox_that_is_not_configured(local: Project) -> None:
    for output in ("supervisor", "systemd", "cron", "nagios"):
        assert "relay" not in local.ok("deploy", output)
        assert "outbox" not in local.ok("deploy", output)
    assert "OUTBOX" not in local.ok("queues")
    assert local.figures(local.idle)["outbox"] is None
    assert "outbox" not in local.ok("doctor")


def test_the_check_says_why_an_outbox_cannot_be_read(shop: Shop, tmp_path: Path) -> None:
    state = tmp_path / "state"
    shop.file.unlink()
    result = sees(shop, "--cron", str(state))
    assert result.status == 1
    assert "no tables; create them" in result.out
    assert "[no-tables]" in result.out
    assert "|1|WARNING|POSTROOM OUTBOX WARNING" in state.read_text()
    shop.file.unlink()
    shop.file.mkdir()
    result = sees(shop)
    assert result.status == 2
    assert "unable to open database file. [no-database]" in result.out
    (shop.folder / "shop" / "__init__.py").write_text("")
    result = sees(shop)
    assert result.status == 3
    assert "has no outbox" in result.out


@pytest.mark.slow
def test_a_relay_stops_without_waiting_for_a_hanging_publish(shop: Shop) -> None:
    shop.commit(shop.invites, [1])
    with socket.create_server(("127.0.0.1", 0)) as silent:
        shop.environment["POSTROOM_BROKER"] = f"amqp://guest@127.0.0.1:{silent.getsockname()[1]}/"
        shop.environment["POSTROOM_PUBLISH_TIMEOUT"] = "60"
        relay = shop.start("relay")
        silent.settimeout(TIMEOUT)
        connection, _ = silent.accept()
        started = time.monotonic()
        relay.terminate()
        relay.communicate(timeout=TIMEOUT)
        connection.close()
    assert relay.returncode == 0
    assert time.monotonic() - started < 30, "it has not waited for the publish"
    assert sees(shop, shop.invites).out.count(f"'{shop.invites} depth'=1") == 1


def test_nagios_accepts_the_check(shop: Shop, nagios: None, tmp_path: Path) -> None:
    folder = tmp_path / "nagios"
    folder.mkdir()
    accepted = subprocess.run(
        ["nagios4", "-v", str(configure_nagios(shop.ok("deploy", "nagios"), folder))],
        capture_output=True,
        text=True,
        check=False,
    )
    assert accepted.returncode == 0, accepted.stdout
    assert "Checked 4 services" in accepted.stdout, accepted.stdout


def test_the_worker_under_supervisord_forwards_the_outbox(shop: Shop, supervisor: None) -> None:
    with Supervisord(shop.ok("deploy", "supervisor")) as its:
        wait_until(lambda: len(its.pids()) == 1, lambda: its.control("status") + its.log())
        shop.commit(shop.idle, [1])
        wait_until(lambda: shop.broker_figures(shop.idle).ready == 1, its.log)
