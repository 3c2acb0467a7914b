"""The attributes by which Zulip's worker classes set their options, those that such classes expect to have, and
the warnings for those that have no effect."""

import inspect
import os
from collections.abc import Iterator, Mapping
from types import CodeType
from typing import Any, Final
from weakref import WeakSet

from postroom.base.system.annotations import signature
from postroom.base.system.durations import in_seconds

from .handler_classes import BatchWorker, Worker
from .option_parsers import warn
from .option_table import DEFAULTS
from .options import HandlerOptions

WORKER_NUM: Final = "POSTROOM_WORKER_NUM"
"""The variable that passes ``process_queue --worker_num`` to the executors."""

# The first two are the bounds of ``batch_size`` and ``batch_seconds`` in the table of options.
_LARGEST_BATCH: Final = 10_000
_LONGEST_BATCH_WAIT: Final = 3600
_LARGEST_PREFETCH: Final = 65_535  # AMQP's prefetch count has 16 bits.

_USE_ZULIP: Final = "import the base class and assign_queue from postroom.zulip"
_USE_MIDDLEWARE: Final = "move its code to an @around_consume function"
_HOOKS: Final = {
    "setup": f"call it in start, or {_USE_ZULIP}",
    "timer_expired": f"catch TimeLimitReached, or {_USE_ZULIP}",
    "do_consume": _USE_MIDDLEWARE,
    "consume_wrapper": _USE_MIDDLEWARE,
    "consume_single_event": _USE_MIDDLEWARE,
    "_handle_consume_exception": "move its code to an @around_consume or @on_buried function",
}
"""The methods that Zulip calls and the core does not, with the remedy for each."""

_named: Final[WeakSet[type]] = WeakSet()  # the classes whose ``queue_name`` is Postroom's


def options_of(target: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options of ``assign_queue`` that a handler class sets by attributes, unless they are ``given``.

    A class may have such an attribute for its own purposes. So an attribute is skipped, with a warning, if its value
    would be refused, or if it sets a time and the class's own methods use it."""
    if not (inspect.isclass(target) and issubclass(target, Worker | BatchWorker)):
        return {}
    options: dict[str, Any] = {}

    def accepts(
        attribute: str, option: str, kinds: Any, minimum: float, maximum: float, is_time: bool = False
    ) -> bool:
        """Returns whether the class's attribute sets the option. Warns if it exists but is ignored."""
        if option in given or not hasattr(target, attribute):
            return False
        value = getattr(target, attribute)
        seconds = in_seconds(value) if is_time else None
        number = value if seconds is None else seconds
        if not isinstance(number, kinds) or isinstance(value, bool) or not minimum <= (number or 0) <= maximum:
            reason = f"{value!r:.80} cannot be its {option}"
        elif is_time and attribute in _names_used(target):
            reason = "the class uses it itself"
        else:
            return True
        name = f"{target.__qualname__}.{attribute}"
        warn(f"Postroom ignores {name}, because {reason}. To set that option, pass {option}=… to assign_queue")
        return False

    batch_size = 1
    if issubclass(target, BatchWorker):
        prefetch = given.get("prefetch")
        largest_batch = _LARGEST_BATCH
        if isinstance(prefetch, int):
            largest_batch = min(prefetch, _LARGEST_BATCH)
        if accepts("batch_size", "batch_size", int, 1, largest_batch):
            options["batch_size"] = target.batch_size  # type: ignore[attr-defined]
        if accepts("sleep_delay", "batch_seconds", int | float, 0, _LONGEST_BATCH_WAIT, is_time=True):
            options["batch_seconds"] = target.sleep_delay  # type: ignore[attr-defined]
        batch_size = options.get("batch_size", given.get("batch_size", DEFAULTS["batch_size"]))
        if not isinstance(batch_size, int):
            return options  # the declaration will be refused
    if accepts("MAX_CONSUME_SECONDS", "timeout", int | float | None, 0, float("inf"), is_time=True):
        seconds = in_seconds(target.MAX_CONSUME_SECONDS)  # type: ignore[union-attr]
        options["timeout"] = seconds * batch_size if seconds else None  # Zulip grants it for each event of a batch
    if accepts("PREFETCH", "prefetch", int, 1, _LARGEST_PREFETCH):
        options["prefetch"] = max(target.PREFETCH, batch_size)  # type: ignore[union-attr]
    return options


def _names_used(target: type) -> Iterator[str]:
    """Yields the attributes and global names that the methods of the class and of its bases mention. A method's own
    name does not count, because an override mentions it to call ``super``."""
    for base in target.__mro__:
        for member_name, member in vars(base).items():
            function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
            if inspect.isfunction(function):
                code = getattr(inspect.unwrap(function), "__code__", function.__code__)
                yield from (name for name in _names_in(code) if name != member_name)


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
        # In Zulip, True means that the handler has no process of its own and no time limit.
        handler_class.threaded = False


def name_instance(instance: object, queue: str) -> None:
    """Sets ``queue_name`` on a new instance, unless the application has set its own. The class's value is not enough,
    because a class may be assigned to several queues."""
    if _has_our_name(type(instance)):
        vars(instance).setdefault("queue_name", queue)


def _has_our_name(target: type) -> bool:
    """Returns whether the class's ``queue_name``, which may be inherited, was set by Postroom."""
    for base in target.__mro__:
        if "queue_name" in vars(base):
            return base in _named
    return False


def warn_about_ignored(handler: object, queue: str, options: HandlerOptions) -> None:
    """Logs a warning for each part of a started handler that Zulip would use, and that has no effect here. A handler
    that only adapts the application's object has that in ``__wrapped__``."""
    instance = vars(handler).get("__wrapped__", handler)
    for warning in (
        *_find_uncalled_hooks(handler, instance),
        *_find_late_options(handler, instance, options),
        *_find_unserved_shard(handler, instance, queue),
    ):
        warn(f"queue {queue!r}: {warning}")


def _find_uncalled_hooks(handler: object, instance: object) -> Iterator[str]:
    hooks = [hook for hook in _HOOKS if callable(getattr(type(instance), hook, None))]
    if not hooks:
        return
    called = {*_names_used(type(handler)), *_names_used(type(instance))}
    for hook in hooks:
        if hook not in called:
            yield f"Postroom never calls {type(instance).__qualname__}.{hook}. Instead, {_HOOKS[hook]}"


def _find_late_options(handler: object, instance: object, options: HandlerOptions) -> Iterator[str]:
    in_effect = {"MAX_CONSUME_SECONDS": options.timeout, "PREFETCH": options.prefetch}
    if isinstance(handler, BatchWorker):
        in_effect.update(batch_size=options.batch_size, sleep_delay=options.batch_seconds)
    for attribute, effective_value in in_effect.items():
        value = vars(instance).get(attribute, effective_value)
        number = in_seconds(value)
        if (value is None or number is not None) and number != effective_value:
            yield (
                f"Postroom ignores self.{attribute} = {value!r}, because it reads the options before it creates an "
                f"instance. Instead, set {attribute} on the class {type(instance).__qualname__}"
            )


def _find_unserved_shard(handler: object, instance: object, queue: str) -> Iterator[str]:
    class_name = type(instance).__qualname__
    if WORKER_NUM in os.environ and "worker_num" in _parameters_of_constructor(handler):
        yield (
            f"Postroom does not pass worker_num to {class_name}.__init__. Instead, read self.worker_num, or "
            f"{_USE_ZULIP}"
        )
    shard = vars(instance).get("queue_name")
    if isinstance(shard, str) and shard != queue:
        yield (
            f"{class_name} sets self.queue_name to {shard!r}, but still consumes {queue!r}. To serve a shard, add "
            f'@assign_queue("{shard}") to the class, and pass --queue_name={shard} without --worker_num'
        )


def _parameters_of_constructor(handler: object) -> list[str]:
    constructor = type(handler).__init__
    if not inspect.isfunction(constructor):
        return []
    return list(signature(constructor).parameters)
