"""No command shows any part of a password, whatever characters it has, and however wrong the URL is."""

import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import pytest

from postroom.base.settings import Settings
from postroom.base.url import masked, split
from postroom.base.wire.message import Message, new_id
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.errors import SettingsError
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT
from tests import long_runs

PASSWORDS = [
    *(f"Zq7x{mark}Wk9v{mark}Jm4t" for mark in "/#?[]@:%&=+, '\"\\|;<>{}\t\n"),
    "61749/Wk9vJm4t",  # as a port and a virtual host
    "//Zq7xWk9v",
    "Zq7x://Wk9v@Jm4t",
    "[::1]/Zq7xWk9v",
    "Zq7x\uff0fWk9v",  # Python's urlsplit quotes this one in its error
    "Zq7x\udcffWk9v",  # a byte that is no UTF-8, as the environment gives it
    "Zq7x%zzWk9v%2",
]

COMMANDS = [
    ["doctor"],
    ["doctor", "--json"],
    ["queues"],
    ["publish", "q", "1"],
    ["peek", "q"],
    ["pause", "q"],
    ["resume", "q"],
    ["declare", "q"],
    ["purge_queue", "q", "--yes"],
    ["dead", "list", "q"],
    ["dead", "requeue", "q", "--all"],
    ["check", "queues"],
    ["check", "worker", "q"],
    ["check", "consumers", "q"],
    ["deploy", "systemd", "--app", "shop"],
    ["deploy", "supervisor", "--app", "shop"],
    ["process_queue", "--all", "--in-process", "--app", "broken"],
]

# All in one process: a Python for each of them would take minutes.
RUN = """
import json, os, sys, traceback
from postroom.cli.main import main
from postroom.core.runtime.runtime import override

for settings, commands in json.load(sys.stdin):
    for name in ("POSTROOM_BROKER", "POSTROOM_MANAGEMENT"):
        os.environ.pop(name, None)
    os.environ.update(settings, POSTROOM_PUBLISH_TIMEOUT="0.05")
    for words in commands:
        override(app=None, broker=None)
        print("===", words[0], flush=True)
        try:
            main(words)
        except BaseException:
            traceback.print_exc()
"""


def pieces(password: str) -> set[str]:
    """All of its parts of four characters that could not be anything else, as they are and as output escapes them."""
    fragments = {password[start : start + 4] for start in range(len(password) - 3)}
    if password.startswith("61749"):  # four digits can be part of a process id or a size
        fragments = fragments - {"6174", "1749"} | {"61749"}
    return {piece for piece in fragments if any(char.isalnum() for char in piece) and piece not in ("://", "[::1")}


def run_all(folder: Path, runs: list[object]) -> str:
    import json

    (folder / "shop.py").write_text("from postroom import assign_queue\n@assign_queue('q')\ndef q(e): ...\n")
    (folder / "broken.py").write_text("1 / 0")
    clean = {name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")}
    done = subprocess.run(
        [sys.executable, "-c", RUN],
        input=json.dumps(runs),
        cwd=folder,
        env=clean,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="surrogateescape",
        timeout=4 * TIMEOUT,
    )
    assert done.returncode == 0, done.stdout
    assert "Traceback" not in done.stdout
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["environment", "mistyped", "no host", "flag", "management", "no slashes", "postgresql"]
)
def test_no_command_shows_any_part_of_a_password(tmp_path: Path, kind: str) -> None:
    runs: list[object] = []
    step = long_runs.size(4, 1)
    for number, password in enumerate(PASSWORDS):
        commands = COMMANDS[number % step :: step]  # The passwords share the commands, except in a long run.
        url = f"amqp://shop:{password}@127.0.0.1:1/prod"
        if kind == "environment":
            runs.append(({"POSTROOM_BROKER": url}, commands))
        elif kind == "flag":
            runs.append(({}, [[*words, "--broker", url] for words in commands]))
        elif kind == "management":
            management = f"http://shop:{password}@127.0.0.1:1"
            runs.append(({"POSTROOM_BROKER": "amqp://127.0.0.1:1", "POSTROOM_MANAGEMENT": management}, commands))
        elif kind == "mistyped":
            runs.append(({}, [["queues", "--brokr", url], ["queues", f"--brokr={url}"], ["pause", "q", url]]))
        elif kind == "postgresql":
            runs.append(({"POSTROOM_BROKER": url.replace("amqp", "postgresql")}, commands))
            option = f"postgresql://shop@127.0.0.1:1/prod?password={quote(password, errors='surrogateescape')}"
            broken = [f"postgres://shop:{password}@", f"postgresql://shop:{password}@:x/", option]
            runs += [({"POSTROOM_BROKER": each}, [["doctor"], ["queues"], ["publish", "q", "1"]]) for each in broken]
        elif kind == "no slashes":
            broken = [f"amqp:/shop:{password}@127.0.0.1:1/prod", f"amqp:shop:{password}"]
            runs += [({"POSTROOM_BROKER": each}, [["doctor"], ["queues"], ["publish", "q", "1"]]) for each in broken]
            runs.append(({}, [["queues", "--brokr", f"amqp:shop:{password}"]]))
        else:
            broken = [f"amqp://shop:{password}@", f"amqp://shop:{password}@:x/", f"redis://shop:{password}@mq1"]
            if "@" not in password and not password.startswith(("61749", "//")):  # those could be a host or a port
                broken.append(f"amqp://shop:{password}")
            runs += [({"POSTROOM_BROKER": each}, [["doctor"], ["queues"], ["publish", "q", "1"]]) for each in broken]
    shown = run_all(tmp_path, runs)
    assert shown.count("===") >= len(PASSWORDS) * 3
    assert ("amqp:***" if kind == "no slashes" else "shop") in shown
    leaked = {password: [p for p in pieces(password) if p in shown] for password in PASSWORDS}
    assert not {password: found for password, found in leaked.items() if found}


def test_a_url_is_taken_apart_at_its_last_at_sign() -> None:
    for password in PASSWORDS:
        if password.isprintable() or password.isascii():
            parts = split(f"amqps://me@corp.com:{password}@mq1,[::1]:5673/a%2Fb?heartbeat=5")
            assert (parts.user, parts.password) == ("me@corp.com", password.replace("%2F", "/"))
            assert (parts.hosts, parts.path, parts.query) == ("mq1,[::1]:5673", "a%2Fb", "heartbeat=5")
        assert masked(f"amqp://shop:{password}@mq1/prod") == "amqp://shop:***@mq1/prod"
        assert password not in repr(Settings(broker=f"amqp://shop:{password}@mq1/prod"))
    for plain in (
        "amqp://shop@mq1:5672/prod",
        "amqp://mq1:5672,[::1]/",
        "amqp://[::1]:5672/",
        "sqlite:////srv/postroom.db",
        "memory://",
    ):
        assert masked(plain) == plain
    with pytest.raises(SettingsError, match=r"^the URL 'amqp://shop:\*\*\*' has an unknown option [^Z]*$"):
        RabbitMQBroker("amqp://shop:12?Zq7x=3", None)  # a password, of which @host is missing
    with pytest.raises(SettingsError, match=r"write %40 for @"):
        split("amqp://mq1/team@home")


@pytest.mark.medium
@pytest.mark.rabbitmq
def test_such_passwords_log_in_to_rabbitmq_as_they_are(rabbit_node: RabbitNode) -> None:
    place = rabbit_node.url.rpartition("@")[2]
    api = rabbit_node.management_url.removeprefix("http://")
    for number, password in enumerate(["p/a#s?s[w]o@r:d", "61749/&=+%zz", "\uff0f ü"]):
        user = f"login{number}"
        rabbit_node.add_user(user, "".join(f"\\x{{{byte:x}}}" for byte in password.encode()))
        rabbit_node.set_permissions("/", user, ".*", ".*", ".*")
        rabbit_node.evaluate(f'ok = rabbit_auth_backend_internal:set_tags(<<"{user}">>, [monitoring], <<"tests">>)')
        for written in (password, quote(password, safe="")):
            login = f"{user}:{written}"
            broker = RabbitMQBroker(f"amqp://{login}@{place}", None, f"http://{login}@{api}")
            broker.publish(user, [Message(new_id(), b"1", {}, 0.0)], 0, TIMEOUT)
            assert user in broker.queues()
            broker.close()
