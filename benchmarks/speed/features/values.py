"""Large arguments and results, and many jobs at once."""

from collections.abc import Callable, Sequence
from typing import Any

from benchmarks.speed.features.trial import Row, Timer, Trial, cpu_timer, in_test, warmed
from benchmarks.speed.losses import purge_backlog


def model_argument(trial: Trial) -> None:
    """An enqueue with 1,000 pydantic models, to pydantic's own round trip and the enqueue of a text as long."""
    from benchmarks.apps.features import values

    _compare_enqueues(trial, values.bill_models.enqueue, values.MODELS, goal=3.5)


def dataclass_argument(trial: Trial) -> None:
    """The same with 1,000 dataclasses."""
    from benchmarks.apps.features import values

    _compare_enqueues(trial, values.bill_data.enqueue, values.DATA, goal=1.5)


def model_step(trial: Trial) -> None:
    """A step that returns 1,000 pydantic models, to pydantic's own round trip."""
    from benchmarks.apps.features import values

    def step() -> float:
        return in_test(lambda test: cpu_timer(lambda: (values.invoice.enqueue(), test.drain()))()) / values.STEPS

    trial.compare(warmed(step), warmed(cpu_timer(_round_trip(values.MODELS), calls=5)), goal=8)


def enqueue_many(trial: Trial) -> None:
    """A job's share of ``enqueue_many``: 100,000 jobs, to 10,000."""
    from benchmarks.apps.features.values import bill_number

    def share(jobs: int) -> Timer:
        def timer() -> float:
            calls = [(number,) for number in range(jobs)]
            seconds = cpu_timer(lambda: bill_number.enqueue_many(calls))()
            purge_backlog(trial.here, ["bill_number"], expected=jobs)
            return seconds / jobs

        return timer

    trial.compare(share(trial.size(100_000)), warmed(share(trial.size(10_000))), goal=1.5, most=3)


def _compare_enqueues(trial: Trial, enqueue: Callable[[Any], object], lines: Sequence[object], goal: float) -> None:
    from benchmarks.apps.features.values import bill_text

    round_trip = _round_trip(lines)
    text = "x" * round_trip()
    feature = cpu_timer(lambda: enqueue(lines), calls=5)
    baseline = cpu_timer(lambda: (round_trip(), bill_text.enqueue(text)), calls=5)
    trial.compare(warmed(feature), warmed(baseline), goal=goal)


def _round_trip(lines: Sequence[object]) -> Callable[[], int]:
    """Returns a function in which pydantic dumps and validates the lines. It returns the length of their JSON."""
    import pydantic

    line_type: Any = type(lines[0])
    adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(list[line_type])

    def round_trip() -> int:
        dumped = adapter.dump_json(lines)
        adapter.validate_json(dumped)
        return len(dumped)

    return round_trip


ROWS = {
    "model-argument": Row(model_argument),
    "dataclass-argument": Row(dataclass_argument),
    "model-step": Row(model_step),
    "enqueue-many": Row(enqueue_many),
}
