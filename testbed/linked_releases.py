"""An application with a folder and a virtual environment for each release, and a link ``current`` to the newest."""

import getpass
import os
import subprocess
import sysconfig
import time
import venv
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from testbed.scene import PRODUCT
from testbed.waiting import TIMEOUT, eventually

JOBS = """
import time
from pathlib import Path
from postroom import job
import library

RELEASE = {release}
assert library.RELEASE == RELEASE, "the virtual environment belongs to another release"
SHARED = Path({shared!r})

def note(name, line):
    with (SHARED / name).open("a") as file:
        print(line, file=file)

@job(timeout=1800)
def export() -> None:
    note("exports", f"began {{RELEASE}}")
    while not (SHARED / "enough").exists():
        time.sleep(0.05)
    import late
    note("exports", f"ended {{late.RELEASE}}")

@job
def mail() -> None:
    note("mails", RELEASE)
"""
MANAGE = """
import os, sys
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
execute_from_command_line(sys.argv)
"""
SETTINGS = """
SECRET_KEY = "for tests only"
INSTALLED_APPS = ["postroom.django", "shop"]
POSTROOM = {}
"""

Log = Callable[[], str]


class Releases:
    """Creates the first release in ``folder``. With ``live_port``, the application also has a live server."""

    def __init__(self, folder: Path, broker: str, *, is_django: bool, live_port: int | None = None) -> None:
        self.current = folder / "current"
        self._folder = folder
        self._broker = broker
        self._is_django = is_django
        self._settings = {"broker": broker, "secrets": "password"}
        if live_port is not None:
            self._settings |= {"live_secret": "for tests only " * 3, "live_url": f":{live_port}/live/"}
        self._newest = 0
        self.add_release()

    def add_release(self) -> int:
        """Creates the next release, points the link to it, and returns its number."""
        self._newest += 1
        release = self._folder / "releases" / str(self._newest)
        venv.create(release / "venv", symlinks=True)
        (packages,) = release.glob("venv/lib/*/site-packages")
        outer_packages = sysconfig.get_path("purelib")
        (packages / "outer.pth").write_text(f"{PRODUCT}\nimport site; site.addsitedir({outer_packages!r})\n")
        for module in ("library.py", "late.py"):
            (packages / module).write_text(f"RELEASE = {self._newest}\n")
        files = {
            "password": urlsplit(self._broker).password or "unused",
            "shop/jobs.py": JOBS.format(release=self._newest, shared=str(self._folder)),
            "shop/__init__.py": f"import postroom\npostroom.configure(base_dir={str(release)!r}, **{self._settings})",
        }
        if self._is_django:
            settings = {name.upper(): value for name, value in self._settings.items()}
            files |= {"manage.py": MANAGE, "shop/__init__.py": "", "shop/settings.py": SETTINGS.format(settings)}
        (release / "shop").mkdir()
        for name, text in files.items():
            (release / name).write_text(text)
        link = self._folder / "next"
        link.symlink_to(release)
        link.replace(self.current)
        return self._newest

    def printed(self, output: str) -> str:
        """Returns what ``postroom deploy`` prints if it is started with resolved paths."""
        arguments = ["-m", "postroom", "deploy", "--app=shop"]
        if self._is_django:
            arguments = ["manage.py", "postroom", "deploy", "--name=shop"]
        command = [str(self.current.resolve() / "venv/bin/python"), *arguments, output, f"--user={getpass.getuser()}"]
        return subprocess.check_output(command, cwd=self.current, env={"PATH": os.environ["PATH"]}, text=True)

    def begin_export(self, log: Log) -> None:
        self._enqueue("export")
        eventually(lambda: self._notes("exports"), log)

    def finish_export(self, log: Log) -> list[str]:
        """Lets the long job end. Returns each of its starts and ends, with the release."""
        (self._folder / "enough").touch()
        eventually(lambda: self._notes("exports")[-1].startswith("ended"), log)
        return self._notes("exports")

    def mail(self, log: Log) -> int:
        """Runs a short job, and returns the release that has run it."""
        previous_count = len(self._notes("mails"))
        self._enqueue("mail")
        eventually(lambda: len(self._notes("mails")) > previous_count, log)
        return int(self._notes("mails")[-1])

    def mail_until(self, release: int, log: Log) -> list[float]:
        """Runs short jobs until this release has run one. Returns the seconds that each took."""
        durations = []

        def has_taken_over() -> bool:
            started_at = time.monotonic()
            serving_release = self.mail(log)
            durations.append(time.monotonic() - started_at)
            return serving_release == release

        eventually(has_taken_over, log)
        return durations

    def _enqueue(self, job: str) -> None:
        with closing(connect(self._broker)) as broker:
            broker.publish(job, [Message(new_id(), b"{}", {}, time.time())], 0, TIMEOUT)

    def _notes(self, name: str) -> list[str]:
        file = self._folder / name
        return file.read_text().splitlines() if file.exists() else []
