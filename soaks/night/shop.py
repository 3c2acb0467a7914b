"""Runs the shop of ``soaks.apps.night_shop`` on a private PostgreSQL server, with a webhook for its alerts."""

import contextlib
import html
import json
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.request import urlopen

from testbed.postgres import Postgres
from testbed.rabbit import free_ports
from testbed.scene import ROOT, Scene, database_of, scene, until
from testbed.waiting import TIMEOUT

DISK_SIZE = 64 << 20
_UNSHARE = ("unshare", "--mount", *(() if os.geteuid() == 0 else ("--map-root-user",)))
_ON_OWN_DISK = (*_UNSHARE, "sh", "-c", f'mount -t tmpfs -o size={DISK_SIZE} tmpfs "$TMPDIR" && exec "$@"', "sh")
"""Runs a program with a small file system as its temporary folder. Only it sees the mount, which ends with it."""

CONSUMERS = {
    "workers": "payments thumbnails invoices exports newsletters search_index mails digests stock orders schedules",
    "reports": "reports",
    "jobs": "post_to_ledger crm notices send_login_code print_label quote_shipping rentals returns",
    "pool": "fetch_catalog send_receipt",
    "spare": "print_label",
    "canary": "quote_shipping",
}
"""The queues of each consumer. ``archive_year`` is scaled to zero."""
RELEASE = "v1.0"

_DIGEST = """
from postroom.django.schedules.models import Schedule
Schedule.objects.create(name="Digest", queue="digests", payload=7, every="30s")
"""


class Webhook(ThreadingHTTPServer):
    """Keeps the JSON of the alerts in ``received``, with their times by ``time.monotonic``."""

    def __init__(self) -> None:
        received: list[tuple[float, dict[str, Any]]] = []
        self.received = received

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                received.append((time.monotonic(), json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
                self.send_response(204)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                """Logs nothing."""

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def entries(self, field: str, since: float = 0.0) -> list[dict[str, Any]]:
        """Returns the entries of ``problems`` or ``resolved``."""
        return [entry for at, body in list(self.received) if at >= since for entry in body[field]]


class Shop:
    """The consumers, a live server, the dashboard, and customers."""

    def __init__(self, here: Scene, database: dict[str, Any], webhook: Webhook) -> None:
        assert isinstance(here.server, Postgres)
        self.here, self.server, self.webhook = here, here.server, webhook
        self.broker = here.broker()
        self._web_port, live_port = free_ports(2)
        self.dashboard = f"http://127.0.0.1:{self._web_port}/queues/"
        self.environment = {
            "DJANGO_SETTINGS_MODULE": "soaks.apps.night_shop.settings",
            "SHOP_DATABASE": json.dumps(database),
            "POSTROOM_BROKER": "",
            "POSTROOM_ALERTS": f"http://127.0.0.1:{webhook.server_port}/",
            "POSTROOM_DASHBOARD_URL": self.dashboard,
            "POSTROOM_LIVE_URL": f":{live_port}/live/",
        }
        self.disk = here.folder / "tmp"
        for folder in (self.disk, here.folder / "conditions"):
            folder.mkdir()
        self.has_own_disk = self._can_mount()
        self.programs: dict[str, subprocess.Popen[bytes]] = {}
        self._releases: dict[str, str] = {}
        self._deploy_locks = {name: threading.Lock() for name in (*CONSUMERS, "live")}
        self._page = (0.0, "")
        self._page_lock = threading.Lock()
        self._start_lock = threading.Lock()

    def open(self) -> None:
        self.manage("migrate", "--run-syncdb")
        self.python(_DIGEST)
        for name in ("live", *CONSUMERS, "web", "customers"):
            self.start(name)
        assert until(lambda: "payments" in self.first_page(), TIMEOUT, 1), self.here.log()[-4000:]
        has_orders = partial(self.server.value, "SELECT count(*) > 0 FROM night_shop_order", "shop")
        assert until(has_orders, TIMEOUT, 1), self.here.log()[-4000:]

    def start(self, name: str, *command: str, **environment: str) -> None:
        """Starts one of the shop's programs, or ``python COMMAND`` under this name."""
        commands = {
            **{each: _consumer_command(each) for each in CONSUMERS},
            "live": ("-m", "django", "postroom", "live"),
            "web": ("-m", "django", "runserver", "--noreload", "--insecure", f"127.0.0.1:{self._web_port}"),
            "customers": ("-m", "soaks.apps.night_shop.customers"),
        }
        words = (sys.executable, *(command or commands[name]))
        if name == "workers" and self.has_own_disk:
            words, environment = (*_ON_OWN_DISK, *words), {"TMPDIR": str(self.disk)}
        environment |= {"SHOP_PROGRAM": name, "POSTROOM_RELEASE": self._releases.get(name, RELEASE)}
        with self._start_lock:
            self.programs[name] = self.here.start_program(*words, log=name, **self.environment, **environment)

    def stop(self, name: str) -> None:
        self.programs[name].terminate()
        self.programs[name].wait(TIMEOUT)

    def deploy(self, name: str, release: str | None = None) -> None:
        """Restarts a program, with the same release unless another is given."""
        with self._deploy_locks[name]:
            self.stop(name)
            if release is not None:
                self._releases[name] = release
            self.start(name)

    def manage(self, *words: str) -> None:
        """Runs a command of ``manage.py``."""
        command, environment = [sys.executable, "-m", "django", *words], self.here.environment(**self.environment)
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == 0, done.stdout + done.stderr

    def python(self, code: str) -> None:
        self.manage("shell", "-c", code)

    @contextlib.contextmanager
    def condition(self, name: str) -> Iterator[None]:
        """Makes a condition of ``night_shop.world`` hold."""
        file = self.here.folder / "conditions" / name
        file.touch()
        try:
            yield
        finally:
            file.unlink()

    def first_page(self) -> str:
        """Returns the text of the dashboard's first page, which may be five seconds old. Each problem is a line."""
        with self._page_lock:
            if time.monotonic() - self._page[0] > 5:
                try:
                    with urlopen(self.dashboard, timeout=TIMEOUT) as answer:
                        page = answer.read().decode()
                except OSError as error:
                    page = str(error)
                parts = (html.unescape(re.sub("<[^>]*>", " ", part)) for part in re.split("</li>|</tr>", page))
                self._page = time.monotonic(), "\n".join(" ".join(part.split()) for part in parts)
            return self._page[1]

    def _can_mount(self) -> bool:
        try:
            environment = {**os.environ, "TMPDIR": str(self.disk)}
            return subprocess.run([*_ON_OWN_DISK, "true"], env=environment, capture_output=True).returncode == 0
        except OSError:
            return False


def _consumer_command(name: str) -> tuple[str, ...]:
    pool = ("--processes=1", "--threads=2") if name == "pool" else ()
    return "-m", "django", "process_queue", *(f"--queue={queue}" for queue in CONSUMERS[name].split()), *pool


@contextlib.contextmanager
def shop() -> Iterator[Shop]:
    """Yields the running shop. Nothing is left of it afterwards."""
    with scene("postgresql") as here, database_of("postgres", here) as (database, _), Webhook() as webhook:
        its = Shop(here, database.django, webhook)
        try:
            its.open()
            yield its
        finally:
            its.broker.close()
            webhook.shutdown()
