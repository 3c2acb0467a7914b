"""What each feature costs beside a baseline, such as a plain job or a smaller input.

Each module of this package has a dict ``ROWS``. To add a row, write a function that takes a ``Trial`` and list it
there. Its docstring says what it compares. Import the row's application inside the function, so that no other row
declares its jobs.
"""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count, repeat
from typing import Any

import msgspec

from benchmarks.speed.features import (
    calls,
    changes,
    commands,
    delays,
    deploys,
    flows,
    history,
    kinds,
    operations,
    options,
    pages,
    rates,
    tests,
    values,
    work,
)
from benchmarks.speed.features.trial import Row
from testbed import postgres, rabbit
from testbed.cases import BROKERS
from testbed.result import Bound, Result, progress
from testbed.scene import Scene, scene
from testbed.waiting import CHILD_ENVIRONMENT

ROWS: dict[str, Row] = {
    **options.ROWS,
    **kinds.ROWS,
    **rates.ROWS,
    **flows.ROWS,
    **values.ROWS,
    **work.ROWS,
    **tests.ROWS,
    **commands.ROWS,
    **pages.ROWS,
    **calls.ROWS,
    **delays.ROWS,
    **history.ROWS,
    **operations.ROWS,
    **deploys.ROWS,
    **changes.ROWS,
}

Report = tuple[dict[str, Any], list[Bound], list[Bound]]
"""The figures, claims and goals that the process of a row prints."""


def run(short: bool = False, row: str | None = None, broker: str | None = None) -> Result:
    result = Result("features")
    chosen_rows = ROWS if row is None else {row: ROWS[row]}
    failures = 0
    # A first command compiles the modules into this folder, so that no timed one measures the compiler.
    with tempfile.TemporaryDirectory() as bytecode:
        for kind in _installed_brokers() if broker is None else [broker]:
            names = [name for name, chosen in chosen_rows.items() if kind in chosen.brokers]
            for name, here in _scenes(kind, names):
                try:
                    _record(result, name, kind, _measure(here, name, kind, bytecode, short=short))
                except subprocess.SubprocessError as error:
                    progress(f"{name} on {kind} failed: {error}")
                    failures += 1
    if not result.figures and not failures:
        sys.exit("No chosen row runs on that broker, or the broker is not installed.")
    _print_ratios(result)
    result.at_most("failed_rows", failures, 0)
    return result


def _installed_brokers() -> list[str]:
    is_installed = {"sqlite": True, "postgresql": postgres.installed(), "rabbitmq": rabbit.installed()}
    return [kind for kind in BROKERS if is_installed[kind]]


def _scenes(kind: str, names: list[str]) -> Iterator[tuple[str, Scene]]:
    """Yields each name with an empty broker. They share one server, because it is slow to start."""
    if not names:
        return
    with _brokers(kind) as brokers:
        for name in names:
            with scene(next(brokers)) as here:
                yield name, here


@contextmanager
def _brokers(kind: str) -> Iterator[Iterator[str | rabbit.RabbitNode]]:
    with ExitStack() as stack:
        if kind == "postgresql":
            yield _databases(stack.enter_context(postgres.Postgres(fsync=True)))
        elif kind == "rabbitmq":
            yield repeat(stack.enter_context(rabbit.RabbitNode()))
        else:
            yield repeat(kind)


def _databases(server: postgres.Postgres) -> Iterator[str]:
    for number in count():
        server.create(f"row{number}")
        yield server.address(f"row{number}")


def _measure(here: Scene, name: str, kind: str, bytecode: str, *, short: bool) -> Report:
    arguments = ["-m", __name__, name, kind, "short" if short else "full"]
    process = here.talk_to(*arguments, PYTHONPYCACHEPREFIX=bytecode, PYTHONDONTWRITEBYTECODE="", **CHILD_ENVIRONMENT)
    output, _ = process.communicate(timeout=ROWS[name].deadline)
    if process.returncode != 0:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return msgspec.json.decode(output.splitlines()[-1], type=Report)


def _record(result: Result, name: str, kind: str, report: Report) -> None:
    figures, claims, goals = report
    result.figures.setdefault(name, {})[kind] = figures
    for bounds, of_row in ((result.claims, claims), (result.goals, goals)):
        bounds += [msgspec.structs.replace(bound, figure=f"{name}/{kind}/{bound.figure}") for bound in of_row]


def _print_ratios(result: Result) -> None:
    goals = {goal.figure: goal for goal in result.goals}
    for name, brokers in result.figures.items():
        for kind, figures in brokers.items():
            if "ratio" not in figures:
                continue
            line = f"{name:24} {kind:10} {figures['ratio']:7.2f}"
            if goal := goals.get(f"{name}/{kind}/ratio"):
                line += f"  {goal.relation.replace('_', ' ')} {goal.bound:g}: {'met' if goal.held else 'unmet'}"
            progress(line)
