"""The attributes by which Zulip's worker classes set their options, and those that such classes expect to have."""

import inspect
import os
from collections.abc import Iterator, Mapping
from types import CodeType
from typing import Any, Final
from weakref import WeakSet

from .handler_classes import BatchWorker, Worker

WORKER_NUM: Final = "POSTROOM_WORKER_NUM"
"""The variable that passes ``process_queue --worker_num`` to the executors."""

_named: Final[WeakSet[type]] = WeakSet()  # the classes whose ``queue_name`` is Postroom's


def options_of(target: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options of ``assign_queue`` that a handler class sets by attributes, unless they are ``given``.

    A class may have such an attribute for its own purposes. So an attribute is skipped, with a warning, if its value
    would be refused, or if it sets a time and the class's own methods use it."""
    if not (inspect.isclass(target) and issubclass(target, Worker | BatchWorker)):
        return {}
    options: dict[str, Any] = {}

    def has(attribute: str, option: str, kinds: Any, least: float, most: float, is_time: bool = False) -> bool:
        if option in given or not hasattr(target, attribute):
            return False
        value = getattr(target, attribute)
        if not isinstance(value, kinds) or isinstance(value, bool) or not least <= (value or 0) <= most:
            why = f"{value!r:.80} cannot be its {option}"
        elif is_time and attribute in _names_used(target):
            why = "the class uses it itself"
        else:
            return True
        import logging  # every command imports this module, and must start fast

        text = "Postroom ignores %s.%s, because %s; pass %s=… to assign_queue to say what applies"
        logging.getLogger("postroom").warning(text, target.__qualname__, attribute, why, option)
        return False

    size = 1
    if issubclass(target, BatchWorker):
        prefetch = given.get("prefetch")
        if has("batch_size", "batch_size", int, 1, min(prefetch, 10_000) if isinstance(prefetch, int) else 10_000):
            options["batch_size"] = target.batch_size  # type: ignore[attr-defined]
        if has("sleep_delay", "batch_seconds", int | float, 0, 3600, is_time=True):
            options["batch_seconds"] = target.sleep_delay  # type: ignore[attr-defined]
        size = options.get("batch_size", given.get("batch_size", 100))
        if not isinstance(size, int):
            return options  # the declaration will be refused
    if has("MAX_CONSUME_SECONDS", "timeout", int | float | None, 0, float("inf"), is_time=True):
        seconds = target.MAX_CONSUME_SECONDS  # type: ignore[union-attr]
        options["timeout"] = seconds * size if seconds else None  # Zulip grants it for each event of a batch
    if has("PREFETCH", "prefetch", int, 1, 65_535):
        options["prefetch"] = max(target.PREFETCH, size)  # type: ignore[union-attr]
    return options


def _names_used(target: type) -> Iterator[str]:
    """Yields the attributes and global names that the methods of the class and of its bases mention."""
    for base in target.__mro__:
        for member in vars(base).values():
            function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
            if inspect.isfunction(function):
                yield from _names_in(getattr(inspect.unwrap(function), "__code__", function.__code__))


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def complete(target: Any, queue: str) -> None:
    """Gives a handler class ``queue_name``, ``worker_num`` and ``threaded``, unless it has its own."""
    if not inspect.isclass(target):
        return
    handler_class: Any = target
    if not hasattr(target, "queue_name") or _has_our_name(target):
        handler_class.queue_name = queue
        _named.add(target)
    if not hasattr(target, "worker_num"):
        number = os.environ.get(WORKER_NUM, "")
        handler_class.worker_num = int(number) if number.isdecimal() else None
    if not hasattr(target, "threaded"):
        handler_class.threaded = (
            False  # in Zulip it means that the handler has no process of its own and no time limit
        )


def name_instance(instance: object, queue: str) -> None:
    """Sets ``queue_name`` on a new instance, unless the application has set its own. The class's value is not enough,
    because a class may be assigned to several queues."""
    if _has_our_name(type(instance)):
        vars(instance).setdefault("queue_name", queue)


def _has_our_name(target: type) -> bool:
    return next((base in _named for base in target.__mro__ if "queue_name" in vars(base)), False)
