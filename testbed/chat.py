"""The example chat: a team of many people, and its programs, each of which a case can start and kill."""

import secrets
import sqlite3
import subprocess
from contextlib import closing
from typing import Final

from postroom.live.token import issue
from testbed.rabbit import free_ports
from testbed.scene import ROOT, Scene
from testbed.waiting import STARTUP_TIMEOUT

QUEUE: Final = "message_sender"


class Chat:
    """Its data are in the scene's folder. ``people`` are the ids of users, and ``channel`` is that of the channel in
    which they write."""

    def __init__(self, here: Scene, people: int) -> None:
        self._here = here
        self._secret = secrets.token_urlsafe(50)
        (here.folder / "secret_key").write_text(self._secret)
        (self._web,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self._web}/"
        made = self._start("-m", "testbed.apps.chat_people", str(people))
        if made.wait(STARTUP_TIMEOUT) != 0:
            raise RuntimeError(here.log())
        (line,) = [line for line in here.log().splitlines() if line.startswith("people: ")]
        self.channel, *self.people = map(int, line.split()[1:])

    def token(self, user: int, *audiences: str) -> str:
        """Lets this user write."""
        return issue(self._secret, user, audiences, publish=[QUEUE])

    def web_server(self, live: int) -> "subprocess.Popen[bytes]":
        """At ``url``. Its pages connect to the live server at this port."""
        address = f"127.0.0.1:{self._web}"
        return self._start(
            *("-m", "django", "runserver", "--noreload", "--skip-checks", address),
            CHAT_LIVE_PORT=str(live),
            DJANGO_SETTINGS_MODULE="chat.settings",  # DEBUG has the static files
        )

    def live_server(self, port: int) -> "subprocess.Popen[bytes]":
        return self._start("-m", "postroom", "live", "--app", "django", "--listen", str(port))

    def consumer(self, *which: str) -> "subprocess.Popen[bytes]":
        """A ``process_queue`` for these queues."""
        return self._start("-m", "postroom", "process_queue", "--app", "django", *which)

    def relay(self) -> "subprocess.Popen[bytes]":
        """Publishes what killed workers have left in the outbox."""
        return self._start("-m", "postroom", "relay", "--app", "django")

    def messages(self) -> list[str]:
        """The texts of all messages, in order."""
        with closing(sqlite3.connect(self._here.folder / "chat.sqlite3", timeout=STARTUP_TIMEOUT)) as database:
            return [text for (text,) in database.execute("SELECT text FROM teams_message ORDER BY id")]

    def _start(self, *arguments: str, **environment: str) -> "subprocess.Popen[bytes]":
        own = {
            "DJANGO_SETTINGS_MODULE": "testbed.apps.chat_settings",
            "CHAT_DIR": str(self._here.folder),
            "CHAT_URL": self.url,
            "PYTHONPATH": f"{ROOT}/src:{ROOT}:{ROOT}/examples/chat",
        }
        return self._here.start(*arguments, **own | environment)
