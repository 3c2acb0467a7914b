"""Finds the settings, task options and signals that Celery defines, and those of them that an application uses."""

import weakref
from collections.abc import Callable, Iterator
from inspect import getattr_static
from typing import Any, Final

from celery import Celery, signals
from celery.app.defaults import DEFAULTS
from celery.app.task import Task, extract_exec_options
from celery.concurrency import ALIASES
from celery.utils.dispatch import Signal
from msgspec import Struct

from .beat import _own_scheduler
from .compatibility import ONLY_FOR_BEAT, Group, Kind, Support, classify

_POOLS: Final = tuple(f"celery.concurrency.{name}.TaskPool" for name in ("prefork", "thread", "solo"))

HONOURED_VALUES: Final[dict[str, Callable[[Any], bool]]] = {
    "worker_pool": lambda pool: _path(ALIASES.get(pool, pool)) in _POOLS,
    "worker_log_color": lambda value: not value,
    "broker_read_url": lambda url: str(url).startswith("postroom://"),
    "broker_transport": lambda name: name == "postroom",
    "broker_connection_retry_on_startup": bool,
    "task_acks_on_failure": bool,
}
"""Recognizes the values of a setting, besides its default, that ask for what Postroom does."""


class UsedFeature(Struct, frozen=True):
    """A name that an application uses. For a task option, ``tasks`` has the names of the tasks that set it."""

    kind: Kind
    name: str
    group: Group
    tasks: tuple[str, ...] = ()


def not_honoured(app: Celery) -> Iterator[UsedFeature]:
    """Yields everything that the application uses, and that Postroom does not honour or does not know."""
    tasks = own_tasks(app)
    for kind, name in defined():
        group = classify(kind, name)
        if group.support is Support.HONOURED or (group is ONLY_FOR_BEAT and _own_scheduler(app)):
            continue
        if kind == "task option":
            if users := tuple(task.name for task in tasks if _has_option(task, name)):
                yield UsedFeature(kind, name, group, users)
        elif kind == "setting":
            if _has_setting(app, name):
                yield UsedFeature(kind, name, group)
        elif _has_receiver(getattr(signals, name)):
            yield UsedFeature(kind, name, group)


def own_tasks(app: Celery) -> list[Task]:
    """Returns the application's tasks, without Celery's built-in ones."""
    return [task for name, task in app.tasks.items() if not name.startswith("celery.")]


def defined() -> Iterator[tuple[Kind, str]]:
    """Yields the kind and the name of everything that the installed Celery declares."""
    for name in (*DEFAULTS, "CELERY_DB_REUSE_MAX"):  # its Django integration reads that one without declaring it
        yield "setting", name
    options = {name for name, value in vars(Task).items() if not (callable(value) or hasattr(value, "__get__"))}
    options |= {*dict(Task.from_config), *extract_exec_options(None), "start_strategy"}
    for name in sorted(options - {"from_config", "request_stack"}):
        if not name.startswith("_"):
            yield "task option", name
    for name, value in vars(signals).items():
        if isinstance(value, Signal):
            yield "signal", name


def _has_setting(app: Celery, name: str) -> bool:
    value = app.conf.get(name)  # Celery also looks for the old and the namespaced name
    if value in (None, {}) or _path(value) == _path(DEFAULTS.get(name)):
        return False
    return not (name in HONOURED_VALUES and HONOURED_VALUES[name](value))


def _has_option(task: Task, name: str) -> bool:
    """Returns whether a task or its base class sets an option. A value that comes from a setting does not count."""
    inherited = [getattr_static(Task, name, None)]
    if setting := dict(Task.from_config).get(name):
        inherited.append(task.app.conf.get(setting))
    if name == "acks_on_failure":
        inherited += [True, task.acks_on_failure_or_timeout]
    return _path(getattr_static(task, name, None)) not in map(_path, inherited)


def _has_receiver(signal: Signal) -> bool:
    """Returns whether a signal has a receiver that is neither Celery's nor Postroom's."""
    for _, reference in signal.receivers:
        receiver = reference() if isinstance(reference, weakref.ReferenceType) else reference
        module = getattr(receiver, "__module__", None) or ""
        is_wrapped = module == Signal.__module__  # by connect(retry=True)
        if receiver is not None and (is_wrapped or not module.startswith(("celery.", "postroom."))):
            return True
    return False


def _path(value: object) -> object:
    """Returns one spelling for the ways in which Celery lets a class be named, and other values as they are."""
    if isinstance(value, type):
        return f"{value.__module__}.{value.__qualname__}"
    return value.replace(":", ".") if isinstance(value, str) else value
