"""The LMTP server, and Postfix with the settings of the documentation. The project ``project`` tests what is
read from a mail."""

import os
import re
import smtplib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom.brokers.connect import connect
from testbed.postfix import postfix
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "how-to" / "inbound-mail.md"

ADDRESSES = """
from accounts.models import User
from teams.models import Channel
from postroom.processors.inbound_mail.addresses import address_for
print(address_for(Channel(pk=1), User(pk=1)), address_for(Channel(pk=1), User(pk=2)))
"""


class Chat:
    """The example's LMTP server. Its queue is in ``folder``, and nobody consumes it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "secret_key").write_text("a secret that all processes of the test know")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "DJANGO"))}
        self._environment = {**inherited, "CHAT_DIR": str(folder)}
        shell = self._start("shell", "--verbosity=0", "-c", ADDRESSES)
        self.addresses = shell.communicate(timeout=TIMEOUT)[0].split()[-2:]
        self.server = self._start("mail_server", "127.0.0.1:0")
        assert self.server.stdout is not None
        self.port = int(self.server.stdout.readline().rpartition(":")[2])

    def _start(self, *words: str) -> subprocess.Popen[str]:
        command = [sys.executable, "manage.py", *words]
        return subprocess.Popen(
            command, cwd=ROOT / "examples" / "chat", env=self._environment, stdout=subprocess.PIPE, text=True
        )

    def received(self) -> int:
        """The number of events in the queue."""
        broker = connect(f"sqlite:///{self.folder / 'queues.db'}")
        try:
            return broker.figures("inbound_mail").ready
        finally:
            broker.close()


@pytest.fixture(scope="module")
def chat(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chat]:
    chat = Chat(tmp_path_factory.mktemp("chat"))
    yield chat
    chat.server.terminate()
    assert chat.server.wait(TIMEOUT) == 0


@pytest.mark.slow
def test_lmtp_answers_for_each_recipient(chat: Chat) -> None:
    before = chat.received()
    with smtplib.LMTP("127.0.0.1", chat.port) as server:
        server.ehlo()
        large = (b"a long line " * 80 + b"\r\n") * 12_000
        for content, code in ((b"Subject: hello\r\n\r\nhello", 250), (large, 552)):
            server.mail("")
            assert [server.rcpt(to)[0] for to in (*chat.addresses, "guess@example.com")] == [250, 250, 550]
            assert server.data(content)[0] == code
            assert server.getreply()[0] == code
        assert server.noop()[0] == 250
    assert chat.received() == before + 2


@pytest.mark.parametrize(("ended", "told"), [(0, 0), (1, 75), (69, 69), (75, 75)])
def test_the_script_bounces_no_mail_because_of_an_error(ended: int, told: int) -> None:
    script = re.search(r"```sh\n(#!/bin/sh\n.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    assert script is not None
    command = "/srv/app/.venv/bin/python /srv/app/manage.py receive_mail"
    assert command in script[1]
    assert subprocess.run(["sh", "-c", script[1].replace(command, f"sh -c 'exit {ended}'")]).returncode == told


@pytest.mark.slow
def test_postfix_delivers_as_the_documentation_says(chat: Chat) -> None:
    settings = re.search(r"```ini\n# /etc/postfix/main.cf\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    assert settings is not None
    main = settings[1].replace("127.0.0.1:8024", f"127.0.0.1:{chat.port}")
    addresses = [address.replace("reply.localhost", "reply.example.com") for address in chat.addresses]
    before = chat.received()
    (port,) = free_ports(1)
    with postfix(port, main) as log:
        with smtplib.SMTP("127.0.0.1", port, timeout=TIMEOUT) as server:
            refused = server.sendmail(
                "bob@example.com", [*addresses, "guess@reply.example.com"], "Subject: hi\n\nYes!"
            )
        assert {to: code for to, (code, _) in refused.items()} == {"guess@reply.example.com": 550}
        eventually(lambda: chat.received() == before + 2, log.read_text)
