"""Holds this source against the released commits, which it reads from the repository's history.

- ``upgrade``: Postroom's files are replaced under a running consumer of the latest release. It must go on consuming
  and alerting, and lose nothing. When it needs a new executor, it must exit cleanly if ``PROTOCOL`` has changed, and
  otherwise work with that executor.
- ``formats``: this source finishes what each release has stored, on every broker that the release had. The latest
  release also does so for this source, as after a downgrade.
- ``values``: values of real libraries travel as arguments, results and results of steps on 0.6 and later, and on this
  source, which must refuse none that a release has delivered.

``README.md`` has the rules of the last two.
"""

import compileall
import os
import re
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import postroom
from postroom.core.executor.protocol import PROTOCOL
from soaks.releases_formats import exchange_formats
from soaks.releases_values import compare_values
from testbed.releases import RELEASES
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, kill, scene, serving_executors_of, until
from testbed.waiting import TIMEOUT

ROWS = ("upgrade", "formats", "values")
RECENT_RELEASES = RELEASES[RELEASES.index("16a93ed2") :]
"""0.6 and later, with which the row ``values`` compares."""
EVENTS = 100
"""How many events are published in each of the three phases of an upgrade."""
LAST_IMPORT = "postroom/extensions/results/__pycache__/cleanup.*.pyc"
"""The bytecode of the last module that a starting consumer imports, which may be after its first events."""
FIRST_ALERT = 240.0
"""Seconds within which a consumer reports a dead letter."""


def run(short: bool = False, row: str | None = None) -> Result:
    """The short form is the upgrade, without the wait for an alert."""
    result = Result("releases")
    if row in (None, "upgrade"):
        with scene("sqlite") as here, _webhook() as (url, alerts):
            _upgrade(here, url, None if short else alerts, result)
    with tempfile.TemporaryDirectory(prefix="postroom-release-") as folder:
        if row == "formats" or (row is None and not short):
            exchange_formats([_install(release, Path(folder)) for release in RELEASES], result)
        if row == "values" or (row is None and not short):
            compare_values({release: _install(release, Path(folder)) for release in RECENT_RELEASES}, result)
    return result


def _upgrade(here: Scene, webhook: str, alerts: list[bytes] | None, result: Result) -> None:
    installed = _export(RELEASES[-1], here.folder / "release")
    environment = {"PYTHONPATH": f"{installed}{os.pathsep}{ROOT}", "POSTROOM_ALERTS": webhook}

    def publish(first: int, last: int) -> None:
        here.start("-m", "soaks.apps.upgraded", str(first), str(last + 1), **environment).wait(TIMEOUT)

    def consumed(number: int) -> bool:
        return until(lambda: len(set(here.effects())) >= number, TIMEOUT)

    old = here.consumer("soaks.apps.upgraded", "--no-fork", PYTHONDONTWRITEBYTECODE="", **environment)
    publish(1, EVENTS)
    consumed(EVENTS)
    result.at_least("old_consumer_has_started", until(lambda: any(installed.glob(LAST_IMPORT)), TIMEOUT), 1)
    has_same_protocol = f"\nPROTOCOL = {PROTOCOL}\n" in (installed / "postroom/core/executor/protocol.py").read_text()
    # The folders are swapped, because a process of the old worker may be writing bytecode there.
    shutil.copytree(Path(postroom.__file__).parent, here.folder / "new")
    (installed / "postroom").rename(here.folder / "old")
    (here.folder / "new").rename(installed / "postroom")
    publish(EVENTS + 1, 2 * EVENTS)
    result.at_least("old_consumer_goes_on", consumed(2 * EVENTS) and old.poll() is None, 1)
    if alerts is not None:
        publish(0, 0)
        result.at_least("old_consumer_alerts", until(lambda: b"dead letter" in b"".join(alerts), FIRST_ALERT), 1)
    for executor in serving_executors_of(old.pid):
        kill(executor)
    publish(2 * EVENTS + 1, 3 * EVENTS)
    if has_same_protocol:
        consumer = old
    else:
        has_exited = until(lambda: old.poll() is not None, TIMEOUT)
        result.at_least("old_consumer_says_why_it_exits", has_exited and "has been updated" in here.log(), 1)
        consumer = here.consumer("soaks.apps.upgraded", **environment)
    consumed(3 * EVENTS)
    (exit_status,) = here.stop([consumer])
    result.at_least("last_consumer_stops_cleanly", exit_status == 0, 1)
    result.at_most("lost", 3 * EVENTS - len(set(here.effects())), 0)
    result.at_most("import_errors", len(re.findall("ImportError|No module named", here.log())), 0)
    if not result.held:
        progress(here.log()[-6000:])


def _install(release: str, parent: Path) -> Path:
    """Exports the release with bytecode, without which each of its many processes would start slowly."""
    source = _export(release, parent / release)
    compileall.compile_dir(source, quiet=1, workers=0)
    return source


def _export(release: str, folder: Path) -> Path:
    """Writes the release's source into ``folder``, and returns the path from which it can be imported."""
    folder.mkdir(exist_ok=True)
    archive = subprocess.run(["git", "archive", release, "src"], cwd=ROOT, capture_output=True, check=True).stdout
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive, check=True)
    return folder / "src"


@contextmanager
def _webhook() -> Iterator[tuple[str, list[bytes]]]:
    """Yields the URL of a webhook, and the list of the bodies that it has received."""
    bodies: list[bytes] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/", bodies
        finally:
            server.shutdown()
