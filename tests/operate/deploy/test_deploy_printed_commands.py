"""The commands at the top of a printed file do what they say."""

import argparse
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from postroom.cli import deploy
from postroom.cli.main import add_common_arguments
from testbed.supervisord import Supervisord
from testbed.waiting import TIMEOUT, eventually
from tests.project import Project

MANUAL = Path(__file__).resolve().parents[3] / "docs" / "operations.md"
JOBS = """
import os, time
from postroom import job

@job
def mail(): ...

@job(group="gpu")
def render(): open("rendered", "w").close()

@job(dedicated=True)
def export():
    open("exporting", "w").close()
    while os.path.exists("exporting"):
        time.sleep(0.05)
"""
POSTGRESQL = "postgresql://app@127.0.0.1:1/shop?sslmode=disable&namespace=shop"
VALUES = {
    "--app": ["shop"],
    "--broker": [POSTGRESQL],
    "--name": ["Ada's $shop"],
    "--group": ["gpu"],
    "--exclude": ["gpu", "export"],
    "--grace": ["0"],
    "--env-file": ["/dev/null"],
}
"""Any other flag that takes a value gets a number."""
ONLY_FOR = {
    "--image": {"kubernetes"},
    "--kubernetes-namespace": {"kubernetes"},
    "--separate-programs": {"supervisor"},
    "--user": set(deploy.OUTPUTS) - {"kubernetes"},
    "--group": deploy.SUPERVISORS,
    "--exclude": deploy.SUPERVISORS,
}


@pytest.fixture
def shop(local: Project) -> Project:
    (local.folder / "shop" / "workers.py").write_text(JOBS)
    return local


def all_flags(output: str, without: list[str]) -> list[str]:
    parser = argparse.ArgumentParser(add_help=False)
    add_common_arguments(parser)
    deploy.add_arguments(parser)
    words = []
    for flag, placeholder in re.findall(r"(--[\w-]+)(\s+[A-Z]+)?", parser.format_usage()):
        if flag in without or output not in ONLY_FOR.get(flag, deploy.OUTPUTS):
            continue
        if placeholder:
            words += [f"{flag}={value}" for value in VALUES.get(flag, ["3"])]
        else:
            words.append(flag)
    return words


@pytest.mark.medium
@pytest.mark.parametrize("output", deploy.OUTPUTS)
@pytest.mark.parametrize("without", ["--group --max-concurrency", "--exclude --processes --threads"])
def test_every_flag_is_repeated(shop: Project, output: str, without: str) -> None:
    """Some flags exclude each other, so it takes two commands to give them all."""
    flags = all_flags(output, without.split())
    printed = shop.ok("deploy", output, *flags)
    commands = re.findall(r"postroom deploy \w+ ([^|`]*)", printed)
    assert commands
    for command in commands:
        assert sorted(shlex.split(command)) == sorted(flags)


def test_the_password_of_a_flag_is_not_repeated(shop: Project) -> None:
    printed = shop.ok("deploy", "kubernetes", "--broker", POSTGRESQL.replace("app@", "app:hunter2@"))
    assert "hunter2" not in printed
    assert ' --broker="${POSTROOM_BROKER:?}" ' in printed


def run_printed(supervisord: Supervisord, printed: str, purpose: str) -> None:
    (command,) = re.findall(rf"{purpose}.*?: (supervisorctl .*)", printed)
    run_supervisorctl(supervisord, command)


def run_supervisorctl(supervisord: Supervisord, command: str) -> None:
    command = command.replace("supervisorctl", f"supervisorctl -c {supervisord.folder}/own.conf")
    subprocess.run(["sh", "-c", command], check=True, timeout=TIMEOUT)


@pytest.mark.slow
def test_adding_a_separate_program_stops_no_other(shop: Project, supervisor: None) -> None:
    words = ["deploy", "supervisor", "--separate-programs"]
    with Supervisord(shop.ok(*words)) as supervisord:
        shop.ok("publish", "export", "{}")
        eventually((shop.folder / "exporting").exists, supervisord.log)
        eventually(lambda: len(supervisord.pids()) == 2, supervisord.log)
        before = supervisord.pids()
        # This timeout also changes the grace period of the other programs.
        (shop.folder / "shop" / "workers.py").write_text(JOBS + "@job(dedicated=True, timeout=900)\ndef film(): ...")
        printed = shop.ok(*words)
        supervisord.write_config(printed)
        run_printed(supervisord, printed.replace("PROGRAM", "postroom-shop-queue@film"), "To add one")
        eventually(lambda: shop.broker_figures("film").consumers == 1, supervisord.log)
        run_printed(supervisord, printed, "To run new code")
        eventually(lambda: supervisord.log().count("loaded the new code") == 3, supervisord.log)
        shop.ok("publish", "render", "{}")
        eventually((shop.folder / "rendered").exists, supervisord.log)
        assert before.items() <= supervisord.pids().items()
        (shop.folder / "exporting").unlink()


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--separate-programs"]], ids=["group", "separate"])
def test_a_restart_also_starts_a_program_that_has_given_up(shop: Project, supervisor: None, flags: list[str]) -> None:
    printed = shop.ok("deploy", "supervisor", *flags).replace("startretries=60", "startretries=0")
    link = shop.folder / "link"  # The first program cannot start until its working directory exists.
    with Supervisord(printed.replace(f"directory={shop.folder}", f"directory={link}", 1)) as supervisord:
        eventually(lambda: "FATAL" in supervisord.log() and len(supervisord.pids()) == 1, supervisord.log)
        (old_pid,) = supervisord.pids().values()
        link.symlink_to(shop.folder)
        run_printed(supervisord, printed, "To restart fully")
        eventually(lambda: len(set(supervisord.pids().values()) - {old_pid}) == 2, supervisord.log)


def commands_in_manual(row: str) -> list[str]:
    """Returns the reload and the restart in a row of the manual's table."""
    (line,) = [line for line in MANUAL.read_text().splitlines() if line.startswith(f"| {row} |")]
    return re.findall(r"`(\w+ctl [^`]*)`", line)


@pytest.mark.slow
def test_the_manuals_commands_reach_a_group_under_supervisord(shop: Project, supervisor: None) -> None:
    reload, restart = commands_in_manual("supervisord, with the group `gpu`")
    files = [shop.ok("deploy", "supervisor", flag) for flag in ("--exclude=gpu", "--group=gpu")]
    assert "Neither command reaches the workers of gpu" in files[0]
    with Supervisord("".join(files)) as supervisord:
        eventually(lambda: len(supervisord.pids()) == supervisord.log().count("consuming") == 3, supervisord.log)
        old_pids = set(supervisord.pids().values())
        run_supervisorctl(supervisord, reload)
        eventually(lambda: supervisord.log().count("loaded the new code") == 3, supervisord.log)
        run_supervisorctl(supervisord, restart)
        eventually(lambda: len(set(supervisord.pids().values()) - old_pids) == 3, supervisord.log)


@pytest.mark.slow
def test_the_manuals_commands_reach_a_group_under_systemd(shop: Project, systemd: None, tmp_path: Path) -> None:
    """No systemd runs here, so the test asks ``systemd-analyze`` to which units it would pass the commands on."""
    (target,) = {command.split()[-1] for command in commands_in_manual("systemd")}
    for flag in ("--exclude=gpu", "--group=gpu"):
        printed = shop.ok("deploy", "systemd", flag).replace("/etc/systemd/system", str(tmp_path))
        subprocess.run(["awk", "/^# file: /{file=$3} file{print > file}"], input=printed, text=True, check=True)
    # This makes a start bring back the worker that a stop has ended.
    assert f"WantedBy=multi-user.target {target}\n" in (tmp_path / "postroom-shop-gpu.target").read_text()
    dump = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(tmp_path / "postroom-shop-gpu.target"), str(tmp_path / target)],
        env={**os.environ, "SYSTEMD_UNIT_PATH": f"{tmp_path}:", "SYSTEMD_LOG_LEVEL": "debug"},
        capture_output=True,
        text=True,
        check=False,
    ).stdout
    description = dump.partition(f"-> Unit {target}:")[2].partition("-> Unit ")[0]
    for service in ("postroom-shop-shared.service", "postroom-shop-gpu-worker.service"):
        assert f"PropagatesReloadTo: {service}" in description
        assert f"ConsistsOf: {service}" in description
