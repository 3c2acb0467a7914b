"""The worker's CPU time for other kinds of jobs than empty ones, to that for a plain job."""

from functools import partial

from benchmarks.speed.features.backlogs import compare_with_plain
from benchmarks.speed.features.trial import Row, Trial

LARGE_TEXT = "x" * 100_000


def compare(trial: Trial, job_name: str, arguments: tuple[object, ...], goal: float, backlog: int) -> None:
    from benchmarks.apps.features import kinds as app

    def fill(numbers: range) -> None:
        getattr(app, job_name).enqueue_many([(number, *arguments) for number in numbers])

    def fill_plain(numbers: range) -> None:
        app.plain.enqueue_many([(number,) for number in numbers])

    compare_with_plain(trial, app.__name__, fill, fill_plain, goal=goal, backlog=backlog)


def _row(job_name: str, *arguments: object, goal: float, backlog: int = 1000) -> Row:
    measure = partial(compare, job_name=job_name, arguments=arguments, goal=goal, backlog=backlog)
    return Row(measure, brokers=("sqlite", "postgresql"))


ROWS = {
    "dead-letter": _row("fail", goal=10),
    "retry": _row("fail_once", goal=10),
    "job-enqueues": _row("enqueue_another", goal=7),
    "job-aenqueues": _row("aenqueue_another", goal=7),
    "output": _row("write_line", goal=8),
    "large-argument": _row("take_text", LARGE_TEXT, goal=12, backlog=500),
}
