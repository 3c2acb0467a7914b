"""Holds this source against the released commits, which it reads from the repository's history.

- ``upgrade``: Postroom's files are replaced under a running consumer of the latest release. It must go on consuming
  and alerting, and lose nothing. When it needs a new executor, it must exit cleanly if ``PROTOCOL`` has changed, and
  otherwise work with that executor.
- ``keys``: consumers of 0.4 and of this source take over from each other, and back, under a backlog. Every event runs
  once, in its order and within its limit.
- ``formats``: this source finishes what 0.6 and 0.7 have stored: a waiting flow, a schedule, a result with its
  output, and jobs with a secret, an order and call details. Then they do the same for it, as after a downgrade.
- ``values``: values of real libraries travel as arguments, results and results of steps on 0.6, 0.7 and this source,
  which must refuse none that a release has delivered. ``README.md`` has the rules.
- ``programs``: the tests of each release's example, and the examples of its manual, run unchanged on this source,
  except for the expected log lines in ``REWORDED`` and ``STATE_WORDS``. Test files that cannot be imported because
  they use private names are counted apart. So are pages whose email settings Django 6.1 itself refuses; Python 3.11
  has Django 5.2, and runs them too. A release's commit as the row runs only its programs.
"""

import base64
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from xml.etree import ElementTree

import postroom
from postroom.core.executor.protocol import PROTOCOL
from soaks.releases_values import compare_values
from testbed.releases import RELEASES
from testbed.result import Result, progress
from testbed.scene import PRODUCT, ROOT, Scene, kill, scene, serving_executors_of, until
from testbed.waiting import TIMEOUT

WITHOUT_LINES = "26e77323"
RECENT_RELEASES = RELEASES[RELEASES.index("16a93ed2") :]
"""0.6 and later, with which the rows ``formats`` and ``values`` compare."""
ROWS = ("upgrade", "keys", "formats", "values", "programs", *RELEASES)
KEYED_APP = "soaks.apps.keyed_deploy"
KEYED_EVENTS = 150
"""How many events each queue gets from each of the three consumers' releases."""
FORMATS_APP = "soaks.apps.stored_formats"
FORMATS_EFFECTS = (
    *("first step", "last step", "schedule", "result", "output"),
    *("position", "secret", "ordered 1", "ordered 2"),
)
"""What each round of ``FORMATS_APP`` must note exactly once."""
EVENTS = 100
"""How many events are published in each of the three phases of an upgrade."""
LAST_IMPORT = "postroom/extensions/results/__pycache__/cleanup.*.pyc"
"""The bytecode of the last module that a starting consumer imports, which may be after its first events."""
FIRST_ALERT = 240.0
"""Seconds within which a consumer reports a dead letter."""
MANUAL = ("--noconftest", "-n", "3", "tests/docs/test_pages.py::test_what_the_page_shows_works")
EXAMPLE = ("--continue-on-collection-errors", "--override-ini=markers=medium\nslow")
"""The example of 0.5 uses these markers without declaring them."""
REFUSED_BY_DJANGO = "Deprecated email settings are not allowed when MAILERS is defined"
SIZE_LINE = "… info this worker has …\n"
GRACE_LINE = ("docs/how-to/jobs.md", "… info sqlite:", "… info send_invite (30 s) may outlast …\n… info sqlite:")
REWORDED = {
    "9828227": [
        ("docs/tutorial.md", "01… buried:", "01… is a dead letter:"),
        ("docs/tutorial.md", "… warning receipts 01… attempt 2", "…\n… warning receipts 01… attempt 2"),
        ("docs/tutorial.md", "Expected `int`, got `str` - at `$.number`", "number must be a whole number"),
    ],
    "ad953c2": [
        ("docs/how-to/flows.md", "consuming orders,", "consuming orders, orders.signals,"),
        ("docs/how-to/flows.md", "runs again in 604800 s:", "is suspended:"),
    ],
    "92c4fb24": [GRACE_LINE],
    "26e77323": [GRACE_LINE],
    "08484d04": [
        (page, f"consuming {queues}\n", f"consuming {queues}\n{SIZE_LINE}")
        for page, queues in (
            ("README.md", "send_invite"),
            ("docs/tutorial.md", "send_receipt"),
            ("docs/how-to/jobs.md", "send_invite"),
            ("docs/how-to/schedules.md", "clean, remind"),
        )
    ]
    + [GRACE_LINE],
    "16a93ed2": [GRACE_LINE],
}
"""The page, the released text and today's text of log lines. Their wording is not part of the public interface."""
STATE_WORDS = {
    r" ok (?=… ms$|…$)": " succeeded in ",
    r"^(QUEUE .*)IN HAND  RUNNING FOR  CONSUMERS  DELAYED(.*\n)(?:(?!```|\$ ).*\n)+": (
        r"\1RUNNING  RUNNING FOR  WORKERS  RETRYING  SCHEDULED\2…\n"
    ),
    r"^(attempt \d+: )?consumed\b": r"\1succeeded",
    r"^(state +dead), buried": r"\1, died",
    r"^(\d+) event(s? of \S+ (?:deleted|retried))$": r"\1 job\2",
    r"^(ok +queue .*, 1) consumer$": r"\1 worker",
    r"^(… retried \d+) event\b": r"\1 job",
    r"^published(?=  +…$)": "enqueued",
    r"; see: (?=postroom dead show )": ". It is not retried unless you requeue it. For details, run: ",
    r"(is a dead letter: .*); …$": r"\1. …",
    r"(has run for … s of its \d+ s)$": r"\1 timeout, …",
}
"""Patterns of output that has been reworded since several releases showed it, and their replacements."""


def run(short: bool = False, row: str | None = None) -> Result:
    """The short form is the upgrade, without the wait for an alert."""
    result = Result("releases")
    if row in (None, "upgrade"):
        with scene("sqlite") as here, _webhook() as (url, alerts):
            _upgrade(here, url, None if short else alerts, result)
    for broker in ("sqlite", "postgresql") if row == "keys" or (row is None and not short) else ():
        with scene(broker) as here:
            _deploy_with_keys(here, broker, result)
    for broker in ("sqlite", "postgresql") if row == "formats" or (row is None and not short) else ():
        for release in RECENT_RELEASES:
            _exchange_formats(release, broker, result)
    if row == "values" or (row is None and not short):
        with tempfile.TemporaryDirectory(prefix="postroom-release-") as folder:
            sources = {release: _export(release, Path(folder, release)) / "src" for release in RECENT_RELEASES}
            compare_values(sources, result)
    for release in RELEASES:
        if short or row not in (None, "programs", release):
            continue
        with tempfile.TemporaryDirectory(prefix="postroom-release-") as folder:
            _programs(release, _export(release, Path(folder)), result)
    return result


def _deploy_with_keys(here: Scene, broker: str, result: Result) -> None:
    old = {"PYTHONPATH": f"{_export(WITHOUT_LINES, here.folder / 'old') / 'src'}:{ROOT}"}
    previous = None
    for phase, code in enumerate((old, {}, old)):
        numbers = str(phase * KEYED_EVENTS), str((phase + 1) * KEYED_EVENTS)
        here.start("-m", KEYED_APP, *numbers, **code).wait(TIMEOUT)
        consumer = here.consumer(KEYED_APP, CODE=str(phase), **code)
        until(lambda phase=phase: here.log().count("consuming") > phase, TIMEOUT)
        time.sleep(0.5)
        if previous is not None:
            here.stop([previous])
        until(lambda phase=phase: any(line.endswith(f" {phase}") for line in here.effects()), TIMEOUT)
        previous = consumer
    until(lambda: len(here.effects()) >= 6 * KEYED_EVENTS, TIMEOUT)
    runs = sorted(
        (float(began), float(ended), queue, key, int(number), code)
        for queue, key, number, began, ended, code in map(str.split, here.effects())
    )
    latest: dict[tuple[str, str], tuple[float, int]] = {}
    faults = 0
    for began, ended, queue, key, number, _ in runs:
        previous_end, previous_number = latest.get((queue, key), (0.0, -1))
        faults += began < previous_end or (queue == "ordered" and number <= previous_number)
        latest[queue, key] = ended, number
    distinct = len({(queue, number) for _, _, queue, _, number, _ in runs})
    result.at_most(f"{broker}_out_of_order_or_overlapping", faults, 0)
    result.at_most(f"{broker}_lost_or_repeated", abs(6 * KEYED_EVENTS - distinct) + len(runs) - distinct, 0)
    result.at_least(f"{broker}_consumers_that_worked", len({run[-1] for run in runs}), 3)


def _exchange_formats(release: str, broker: str, result: Result) -> None:
    with scene(broker) as here:
        released = _export(release, here.folder / "old") / "src"
        _hand_over(here, f"{broker}_upgrade_from_{release}", released, PRODUCT, result)
        _hand_over(here, f"{broker}_downgrade_to_{release}", PRODUCT, released, result)


def _hand_over(here: Scene, tag: str, writer: Path, reader: Path, result: Result) -> None:
    """Lets the source in ``writer`` store each format, and the one in ``reader`` finish the work."""
    key = base64.urlsafe_b64encode(os.urandom(32)).decode()
    writing = {"PYTHONPATH": f"{writer}{os.pathsep}{ROOT}", "POSTROOM_ENCRYPTION_KEYS": key}
    reading = writing | {"PYTHONPATH": f"{reader}{os.pathsep}{ROOT}"}
    expected = Counter(f"{tag} {effect}" for effect in FORMATS_EFFECTS)

    def call(function: str, environment: dict[str, str]) -> int:
        return here.start("-m", FORMATS_APP, function, tag, **environment).wait(2 * TIMEOUT)

    def effects() -> Counter[str]:
        return Counter(line for line in here.effects() if line.startswith(tag))

    consumer = here.consumer(FORMATS_APP, **writing)
    statuses = [call("begin", writing)]
    until(lambda: f"{tag} first step" in effects(), TIMEOUT)
    statuses += here.stop([consumer])
    statuses.append(call("leave", writing))
    consumer = here.consumer(FORMATS_APP, **reading)
    statuses.append(call("finish", reading))
    until(lambda: effects() >= expected, TIMEOUT)
    statuses += here.stop([consumer])
    result.at_most(f"{tag}_failed_processes", sum(status != 0 for status in statuses), 0)
    result.at_most(f"{tag}_missing", (expected - effects()).total(), 0)
    result.at_most(f"{tag}_repeated", (effects() - expected).total(), 0)
    if not result.held:
        progress(f"missing: {sorted(expected - effects())}\n{here.log()[-6000:]}")


def _upgrade(here: Scene, webhook: str, alerts: list[bytes] | None, result: Result) -> None:
    installed = _export(RELEASES[-1], here.folder / "release") / "src"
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
    # The folders are swapped, because the consumer's search for unimported jobs may be writing bytecode there.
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


def _programs(release: str, root: Path, result: Result) -> None:
    for page, released, today in REWORDED.get(release, ()):
        (root / page).write_text((root / page).read_text("utf-8").replace(released, today), "utf-8")
    for path in [root / "README.md", *(root / "docs").rglob("*.md")]:
        text = path.read_text("utf-8")
        for pattern, replacement in STATE_WORDS.items():
            text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
        path.write_text(text, "utf-8")
    cases = _pytest(root / "examples" / "chat", *EXAMPLE) + _pytest(root, *MANUAL)
    failures = [(case, its) for case in cases for its in case if its.tag in ("failure", "error")]
    private = [case for case, its in failures if "ImportError while importing test module" in (its.text or "")]
    outdated = [case for case, failure in failures if REFUSED_BY_DJANGO in (failure.text or "")]
    for case, its in failures:
        progress(f"{release}: {case.get('name')}: {(its.text or '').strip()[-600:]}")
    result.note(**{f"{release}_files_with_private_names": len(private), f"{release}_for_older_django": len(outdated)})
    result.at_least(f"{release}_passed", sum(len(case) == 0 for case in cases), 1)
    result.at_most(f"{release}_failed", len(failures) - len(private) - len(outdated), 0)


def _pytest(folder: Path, *arguments: str) -> list[ElementTree.Element]:
    report = folder / "report.xml"
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM_", "DJANGO_"))}
    command = [sys.executable, "-m", "pytest", f"--junitxml={report}", *arguments]
    subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL, check=False)
    return list(ElementTree.parse(report).iter("testcase"))


def _export(release: str, folder: Path) -> Path:
    folder.mkdir(exist_ok=True)
    archive = subprocess.run(["git", "archive", release], cwd=ROOT, capture_output=True, check=True).stdout
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive, check=True)
    return folder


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
