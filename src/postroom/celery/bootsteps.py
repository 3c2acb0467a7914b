"""Creates an application's bootsteps, because some libraries install themselves in a step's constructor."""

import logging
from graphlib import TopologicalSorter
from typing import Any

from celery import Celery
from celery.utils.imports import symbol_by_name

log = logging.getLogger("postroom")


def create(app: Celery, parent: object, options: dict[str, Any]) -> list[object]:
    """Returns an instance of each step of the worker and of its consumer. No other method of a step is called. A step
    whose constructor raises is logged and left out, since it may need a part that only Celery's own worker has."""
    steps = []
    for kind in ("worker", "consumer"):
        for step in _sort_by_requirements(app.steps[kind]):
            try:
                steps.append(step(parent, **options))
            except Exception:
                log.exception(
                    "the bootstep %s cannot be created, so tasks run without it. Fix the error below, then restart "
                    "the worker",
                    step.name,
                )
    return steps


def _sort_by_requirements(steps: set[Any]) -> list[Any]:
    """Returns the classes of these steps, each after those that it requires. Celery's own steps are left out."""
    graph: dict[Any, list[Any]] = {}
    pending = sorted(map(symbol_by_name, steps), key=str)
    for step in pending:
        if step not in graph:
            graph[step] = [symbol_by_name(requirement) for requirement in step.requires]
            pending += graph[step]
    return [step for step in TopologicalSorter(graph).static_order() if not step.__module__.startswith("celery.")]
