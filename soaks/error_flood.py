"""Four processes report thousands of errors a second. In the long form, the consumer is killed meanwhile.

Held if the counts are exact, people get one mail, the application's threads hardly wait, and no process grows.
"""

import contextlib
import json
import sqlite3
import subprocess

from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.waiting import STARTUP_TIMEOUT

PROCESSES = 4
KINDS = 20


def run(broker: str, short: bool = False) -> Result:
    """A minute, with two kills; two seconds without any in the short form."""
    result = Result(f"error-flood on {broker}")
    with scene(broker) as here:
        _soak(here, *((2, 0) if short else (60, 2)), result)
    return result


def _soak(here: Scene, seconds: int, kills: int, result: Result) -> None:
    site = {"DJANGO_SETTINGS_MODULE": "soaks.apps.errors_settings"}
    if here.start("-m", "django", "migrate", "-v0", **site).wait(STARTUP_TIMEOUT) != 0:
        raise RuntimeError(f"migrate failed:\n{here.log()[-3000:]}")

    def consumer() -> subprocess.Popen[bytes]:
        return here.start("-m", "postroom", "worker", "--all", "--app", "django", **site)

    flood = ("-m", "soaks.apps.failing_site", str(seconds), str(KINDS))
    sites = [here.start(*flood, **site) for _ in range(PROCESSES)]
    current = consumer()
    # Killed between sending the mail and its commit, it would send the mail again.
    until(lambda: _sum(here, "told") > 0, STARTUP_TIMEOUT)
    for _ in range(kills):
        before = _sum(here, "count")
        current.kill()
        current.wait()
        current = consumer()
        until(lambda: _sum(here, "count") > before, STARTUP_TIMEOUT)  # noqa: B023
    statuses = [each.wait(seconds + STARTUP_TIMEOUT) for each in sites]
    figures = [json.loads(line) for line in here.effects()]
    reported = sum(each["errors"] for each in figures)
    # After a kill, Postroom runs each event alone that was in hand.
    until(lambda: _sum(here, "count") >= reported, 600)
    statuses += here.stop([current])
    result.note(errors=reported)
    if kills:  # The short form shares its machine, which slows the senders and lengthens their slowest waits.
        result.at_least("errors_a_second", reported / seconds, 1000)
        result.at_most("p99_wait", 1000 * max(each["p99"] for each in figures), 5)
    result.at_most("wrong_count", abs(_sum(here, "count") - reported), 0)
    result.at_most("wrong_mails", abs(len(list((here.folder / "mails").glob("*"))) - 1), 0)
    # In milliseconds. Waiting for the broker, or for the thread that publishes, would take longer.
    result.at_most("median_wait", 1000 * max(each["median"] for each in figures), 1)
    result.at_most("megabytes", max(each["memory"] for each in figures), 150)
    result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
    if not result.held:
        progress(here.log()[-6000:])


def _sum(here: Scene, column: str) -> int:
    with contextlib.closing(sqlite3.connect(here.folder / "site.db", timeout=20)) as database:
        (total,) = database.execute(f"SELECT coalesce(sum({column}), 0) FROM error_kind").fetchone()
    return int(total)
