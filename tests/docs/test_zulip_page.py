"""Follows the page about Zulip's routine, with a private RabbitMQ, supervisord and Nagios."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from msgspec import structs

from testbed.nagios import configure_nagios, wait_for_state
from testbed.rabbit import RabbitNode
from testbed.supervisord import Supervisord
from testbed.waiting import CHILD_ENVIRONMENT, TIMEOUT, eventually

from .pages import ROOT, Block, blocks, steps
from .story import Story

PAGE = ROOT / "docs" / "how-to" / "zulip.md"
ACCOUNT = "zulip-page"
PUBLISH_AGAIN = """$ python manage.py postroom publish signups '{"user": "grace"}'\n"""


@pytest.mark.slow
@pytest.mark.rabbitmq
@pytest.mark.usefixtures("amqp_tools", "nagios", "supervisor")
def test_a_processor_is_deployed_monitored_and_cleared(tmp_path: Path, rabbit_node: RabbitNode) -> None:
    (secrets,) = (block.text for block in blocks(PAGE) if block.language == "ini")
    (tmp_path / "secrets.conf").touch(0o600)
    (tmp_path / "secrets.conf").write_text(secrets)
    rabbit_node.add_vhost("prod")
    rabbit_node.add_user(ACCOUNT, secrets.split()[-1])
    rabbit_node.set_permissions("prod", ACCOUNT, ".*", ".*", ".*")
    (tmp_path / "shop").mkdir()
    story = Story(tmp_path / "shop", **CHILD_ENVIRONMENT)

    with Supervisord("") as supervisord:
        eventually(lambda: "supervisord started" in supervisord.log(), supervisord.log)
        story.run(private_steps(tmp_path, supervisord.folder, rabbit_node.port))

        story.run([Block("console", PUBLISH_AGAIN, line=0, run=True)])
        eventually(lambda: "welcome grace" in supervisord.log(), supervisord.log)
        assert re.findall(r"welcome (\w+)", supervisord.log()) == ["ada", "grace"]

        run_crontab((tmp_path / "postroom-shop").read_text())
    assert_nagios_shows_ok((tmp_path / "postroom-shop.cfg").read_text(), tmp_path)


def private_steps(folder: Path, supervisord_folder: Path, port: int) -> list[Block]:
    """Returns the page's steps with the test's own folders and servers in place of the system's."""
    written_paths = {"/var/lib/postroom-shop": f"{folder}/checks", "/var/log/supervisor": str(supervisord_folder)}
    sed_script = ";".join(f"s,{old},{new}," for old, new in written_paths.items())
    changes = {
        **written_paths,
        "/etc/shop": str(folder),
        "/etc/cron.d": str(folder),
        "/etc/nagios4/conf.d": str(folder),
        "/etc/supervisor": str(supervisord_folder),
        "app@localhost": f"{ACCOUNT}@127.0.0.1:{port}",
        "username:app": f"username:{ACCOUNT}",
        "--server=localhost": f"--server=127.0.0.1 --port={port}",
        "supervisorctl": f"supervisorctl -c {supervisord_folder}/own.conf",
        "sudo ": "",
        "| awk": f"| sed '{sed_script}' | awk",
    }
    changed = steps(PAGE)
    for old, new in changes.items():
        assert any(old in block.text for block in changed), f"the page no longer has {old!r}"
        changed = [structs.replace(block, text=block.text.replace(old, new)) for block in changed]
    assert not any(re.search("/etc/|localhost", block.text) for block in changed)
    return changed


def run_crontab(crontab: str) -> None:
    """Runs each command once, with the environment that cron would give it."""
    environment = {"PATH": os.defpath, **dict(re.findall(r'^(\w+)="(.*)"$', crontab, re.MULTILINE))}
    for command in re.findall(r"^(?:\* ){5}\S+ (.+)$", crontab, re.MULTILINE):
        subprocess.run(["sh", "-c", command], env=environment, timeout=TIMEOUT, check=False)


def assert_nagios_shows_ok(printed: str, folder: Path) -> None:
    with (folder / "output").open("w") as output:
        process = subprocess.Popen(["nagios4", configure_nagios(printed, folder)], stdout=output, stderr=output)
    try:
        for check in ("worker", "queues", "problems", "outbox"):
            wait_for_state(folder, check, state=0)
    finally:
        process.terminate()
        process.wait(TIMEOUT)
