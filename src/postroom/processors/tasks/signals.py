"""Django and the backport ``django_tasks`` have separate signals, and a project may listen to either."""

import logging
import sys
from typing import Any, Final

from django.dispatch import Signal
from django.tasks import Task
from django.tasks.signals import task_enqueued, task_finished, task_started

from postroom.django.receivers import receivers_of

_NAMES: Final = {task_enqueued: "task_enqueued", task_started: "task_started", task_finished: "task_finished"}
_BUILT_IN_MODULES: Final = ("django.tasks.signals", "django_tasks.signals", __name__)
_TASKS_LOGGER: Final = logging.getLogger(Task.__module__.removesuffix(".base"))


def forward_to_backport(backend_class: type) -> None:
    """Repeats each signal of this backend as the backport's signal. Further calls have no effect."""
    for signal in _NAMES:
        signal.connect(_forward, sender=backend_class)


def needs_thread(signal: Signal) -> bool:
    """Returns whether sending the signal runs the project's code, which may block or use the ORM: a receiver of it or
    of the backport's signal, or a handler of the line with which Django logs it."""
    return _is_observed(signal) or _observed_backport(signal) is not None or _has_custom_log_handler()


def _has_custom_log_handler() -> bool:
    """Returns whether Django's lines about tasks go anywhere else than to a stream or a file."""
    if not _TASKS_LOGGER.isEnabledFor(logging.INFO):
        return False
    logger: logging.Logger | None = _TASKS_LOGGER
    while logger is not None:
        for handler in logger.handlers:
            if handler.level <= logging.INFO and not isinstance(handler, logging.StreamHandler):
                return True
        logger = logger.parent if logger.propagate else None
    return False


def _forward(signal: Signal, sender: type, **arguments: Any) -> None:
    backport_signal = _observed_backport(signal)
    if backport_signal is not None:
        backport_signal.send_robust(sender, **arguments)


def _observed_backport(signal: Signal) -> Signal | None:
    """Returns the backport's counterpart of a signal, unless that would only log the task a second time."""
    counterpart: Signal = getattr(sys.modules.get("django_tasks.signals"), _NAMES[signal], signal)
    if counterpart is signal or not _is_observed(counterpart):
        return None
    return counterpart


def _is_observed(signal: Signal) -> bool:
    return any(getattr(receiver, "__module__", "") not in _BUILT_IN_MODULES for receiver in receivers_of(signal))
