"""The CPU time of commands that look for jobs, and of a cancellation."""

import json
import sqlite3
from contextlib import closing
from functools import partial

from benchmarks.speed.features.project import write_project
from benchmarks.speed.features.trial import Row, Timer, Trial, cpu_timer, warmed

APP = "benchmarks.apps.features.orders"
ADDRESS = "customer42@example.com"
PLAIN_SCAN = f"""
import json, sqlite3, sys
import postroom
rows = sqlite3.connect(sys.argv[1]).execute("SELECT body FROM orders")
print(sum(json.loads(body)["email"] == {ADDRESS!r} for (body,) in rows))
"""


def scan(trial: Trial, command: tuple[str, ...], goal: float) -> None:
    """Looking for an address in 10,000 waiting jobs of 750 bytes, to a program that parses as many rows."""
    from benchmarks.apps.features.orders import ship

    lines = [
        {"article": f"shirt-{line}", "title": "Linen shirt, light blue, large", "count": 1} for line in range(10)
    ]
    orders = [{"number": n, "email": f"customer{n}@example.com", "lines": lines} for n in range(trial.size(10_000))]
    ship.enqueue_many(orders)
    plain_file = trial.here.folder / "orders.db"
    with closing(sqlite3.connect(plain_file)) as database, database:
        database.execute("CREATE TABLE orders (body)")
        database.executemany("INSERT INTO orders VALUES (?)", [(json.dumps(order),) for order in orders])

    plain = cpu_timer(partial(trial.python, "-c", PLAIN_SCAN, str(plain_file)))
    trial.compare(warmed(_command(trial, command, shows="ship")), warmed(plain), goal=goal, most=3)


def beside_backlog(trial: Trial, command: tuple[str, ...]) -> None:
    """A command beside 100,000 waiting jobs, to the same beside 1,000."""

    def beside(backlog: int) -> Timer:
        url = f"sqlite:///{trial.here.folder}/backlog-{backlog}.db"
        trial.python("-m", APP, str(backlog), POSTROOM_BROKER=url)
        trial.python("-m", "postroom", "worker", "remind", "--until-empty", POSTROOM_APP=APP, POSTROOM_BROKER=url)
        return _command(trial, command, shows="remind", POSTROOM_BROKER=url)

    trial.compare(beside(trial.size(100_000)), warmed(beside(1000)), goal=1.3, most=3)


def cancel(trial: Trial) -> None:
    """The cancellation of a waiting job, to its enqueue."""
    from benchmarks.apps.features.orders import remind

    calls = 40
    waiting: list[str] = []

    def cancel_one() -> None:
        if not remind.cancel(waiting.pop()):
            raise RuntimeError("a waiting job is lost: it could not be cancelled")

    enqueues = warmed(cpu_timer(lambda: waiting.append(remind.enqueue()), calls=calls))
    cancellations = warmed(cpu_timer(cancel_one, calls=calls))
    enqueues()
    trial.compare(cancellations, enqueues, goal=3)


def check(trial: Trial) -> None:
    """``manage.py check`` in a project with 30 apps, to ``django.setup()`` and the import of their jobs."""
    variables = write_project(trial.here, apps=30)
    imports = "import django; django.setup(); " + "; ".join(f"import shop{app}.jobs" for app in range(30))
    command = cpu_timer(partial(trial.python, "-m", "django", "check", **variables))
    plain = cpu_timer(partial(trial.python, "-c", imports, **variables))
    trial.compare(warmed(command), plain, goal=1.35, seconds=4)


def _command(trial: Trial, arguments: tuple[str, ...], *, shows: str, **environment: str) -> Timer:
    """Returns a timer for a command, which fails unless the output contains ``shows``."""

    def run() -> None:
        output = trial.python("-m", "postroom", *arguments, POSTROOM_APP=APP, **environment)
        if shows not in output:
            raise RuntimeError(f"postroom {arguments[0]} has not found {shows}:\n{output}")

    return cpu_timer(run)


ROWS = {
    "search": Row(partial(scan, command=("search", ADDRESS, "--timeout", "50"), goal=3)),
    "erase": Row(partial(scan, command=("erase", ADDRESS, "--dry-run"), goal=5)),
    "job": Row(partial(beside_backlog, command=("job", "reminder-1"))),
    "queues": Row(partial(beside_backlog, command=("queues",))),
    "cancel": Row(cancel),
    "check": Row(check),
}
