"""Sets up the example chat with a large team, and starts its processes for a soak or a benchmark."""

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
    """An installation of the chat in the scene's folder. The attribute ``people`` lists the ids of its users, and
    ``channel`` is the id of the channel in which they write."""

    def __init__(self, scene: Scene, people: int) -> None:
        self._scene = scene
        self._secret = secrets.token_urlsafe(50)
        (scene.folder / "secret_key").write_text(self._secret)
        (self._web_port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self._web_port}/"
        setup_process = self._start("-m", "testbed.apps.chat_people", str(people))
        if setup_process.wait(STARTUP_TIMEOUT) != 0:
            raise RuntimeError(scene.log())
        (line,) = [line for line in scene.log().splitlines() if line.startswith("people: ")]
        self.channel, *self.people = map(int, line.split()[1:])

    def token(self, user: int, *audiences: str) -> str:
        """Returns a live token with which the user can listen to the audiences and send messages."""
        return issue(self._secret, user, audiences, publish=[QUEUE])

    def web_server(self, live: int) -> subprocess.Popen[bytes]:
        """Starts the web server at ``url``. Its pages connect to the live server on the port ``live``."""
        address = f"127.0.0.1:{self._web_port}"
        return self._start(
            *("-m", "django", "runserver", "--noreload", "--skip-checks", address),
            CHAT_LIVE_PORT=str(live),
            DJANGO_SETTINGS_MODULE="chat.settings",  # Static files are served only with DEBUG.
        )

    def live_server(self, port: int) -> subprocess.Popen[bytes]:
        return self._start("-m", "postroom", "live", "--app", "django", "--listen", str(port))

    def consumer(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Starts ``postroom worker`` with these arguments, which select the queues."""
        return self._start("-m", "postroom", "worker", "--app", "django", *arguments)

    def relay(self) -> subprocess.Popen[bytes]:
        """Starts a relay, which publishes the jobs that killed workers have left in the outbox."""
        return self._start("-m", "postroom", "relay", "--app", "django")

    def messages(self) -> list[str]:
        """Returns the texts of all messages, oldest first."""
        with closing(sqlite3.connect(self._scene.folder / "chat.sqlite3", timeout=STARTUP_TIMEOUT)) as database:
            return [text for (text,) in database.execute("SELECT text FROM teams_message ORDER BY id")]

    def _start(self, *arguments: str, **environment: str) -> subprocess.Popen[bytes]:
        defaults = {
            "DJANGO_SETTINGS_MODULE": "testbed.apps.chat_settings",
            "CHAT_DIR": str(self._scene.folder),
            "CHAT_URL": self.url,
            "PYTHONPATH": f"{ROOT}/src:{ROOT}:{ROOT}/examples/chat",
        }
        return self._scene.start(*arguments, **defaults | environment)
