"""The options that say how a handler is run, and their validation."""

import re
from collections.abc import Mapping
from enum import StrEnum

from msgspec import Struct

from postroom.base.policy.retry_rule import RetryRule
from postroom.base.wire import headers as h
from postroom.errors import DeclarationError

from .declaring import expect

DEFAULT_TIMEOUT = 300.0
_GROUP_NAME = re.compile(r"\w[\w.-]{0,99}", re.ASCII)


class HandlerKind(StrEnum):
    """What a queue is assigned to: a ``Worker``, a ``BatchWorker``, a plain function, an async function or
    ``Worker``, or an async ``BatchWorker``."""

    CLASS = "worker"
    BATCH = "batch"
    FUNCTION = "function"
    ASYNC = "async"
    ASYNC_BATCH = "async batch"

    @property
    def is_async(self) -> bool:
        return self in _ASYNC_KINDS

    @property
    def is_batch(self) -> bool:
        return self in _BATCH_KINDS


_ASYNC_KINDS = frozenset((HandlerKind.ASYNC, HandlerKind.ASYNC_BATCH))
_BATCH_KINDS = frozenset((HandlerKind.BATCH, HandlerKind.ASYNC_BATCH))


class Options(Struct, frozen=True, kw_only=True):
    """The options of ``assign_queue`` that say how a handler is run. A consumer gets them as MessagePack."""

    timeout: float | None = DEFAULT_TIMEOUT
    concurrency: int | None = None
    processes: int | None = None
    dedicated: bool = False
    thread_safe: bool = True
    prefetch: int | None = None
    batch_size: int = 100
    batch_seconds: float = 1.0
    recycle_events: int | None = None
    recycle_memory: int | None = None
    once: bool = False
    using: str | None = None
    keep_results: float | None = None
    burst: tuple[float, float] = (120.0, 240.0)
    steady: tuple[float, float] = (30.0, 60.0)
    max_concurrency: int | None = None
    group: str | None = None
    priority: int = 0

    def check_size(self, queue: str) -> None:
        """Raises DeclarationError if the options both fix the queue's size and leave it to the worker."""
        if self.max_concurrency is not None and (self.concurrency or self.processes):
            raise DeclarationError(
                f"queue {queue!r}: max_concurrency lets the worker choose a size, but concurrency and processes fix"
                " it; give one or the other"
            )


def check_group_and_priority(name: str, options: Options) -> None:
    group, priority = options.group, options.priority
    if group is not None and not (isinstance(group, str) and _GROUP_NAME.fullmatch(group)):
        raise DeclarationError(
            f"queue {name!r}: group is {group!r:.120}; give one name of up to 100 letters, digits, '_', '.' and '-',"
            " which does not begin with '.' or '-'"
        )
    if not isinstance(priority, int) or abs(priority) > h.MAX_PRIORITY:
        raise DeclarationError(
            f"queue {name!r}: priority is {priority!r:.80}; give a whole number from -2 to 2, where 2 is the most"
            " important"
        )


def check_options(name: str, kind: HandlerKind, options: Options) -> None:
    for option, value, kinds in (
        ("concurrency", options.concurrency, int | None),
        ("max_concurrency", options.max_concurrency, int | None),
        ("processes", options.processes, int | None),
        ("batch_size", options.batch_size, int),
        ("prefetch", options.prefetch, int | None),
        ("recycle_events", options.recycle_events, int | None),
        ("recycle_memory", options.recycle_memory, int | None),
    ):
        expect(name, option, value, kinds, "a whole number", least=1)
    expect(name, "timeout", options.timeout, int | float | None, "seconds, such as 30, or None")
    expect(name, "batch_seconds", options.batch_seconds, int | float, "seconds, such as 1")
    expect(name, "dedicated", options.dedicated, bool, "True or False")
    expect(name, "thread_safe", options.thread_safe, bool, "True or False")
    expect(name, "once", options.once, bool, "True or False")
    expect(name, "using", options.using, str | None, "the alias of a database")
    expect(name, "keep_results", options.keep_results, int | float | None, "seconds, such as 86400, or None")
    for option in Options.__struct_fields__:
        # Python counts True as a number, but the consumer would refuse it when it reads the declaration.
        if isinstance(value := getattr(options, option), bool) and option not in ("dedicated", "thread_safe", "once"):
            unit = "seconds, such as 86400" if option == "keep_results" else "a number"
            raise DeclarationError(f"queue {name!r}: {option} is {value}; give {unit}")
    if options.keep_results is not None and not options.keep_results > 0:
        raise DeclarationError(f"queue {name!r}: keep_results is {options.keep_results} s; give more than 0, or None")
    if kind.is_batch and options.keep_results is not None:
        raise DeclarationError(f"queue {name!r}: a batch handler returns nothing for keep_results; use a Worker")
    if options.timeout is not None and not options.timeout > 0:
        raise DeclarationError(f"queue {name!r}: timeout is {options.timeout} s; give more than 0, or None")
    for option, bounds in (("burst", options.burst), ("steady", options.steady)):
        numbers = isinstance(bounds, tuple | list) and all(isinstance(each, int | float) for each in bounds)
        if not numbers or len(bounds) != 2 or not 0 <= bounds[0] <= bounds[1]:
            raise DeclarationError(
                f"queue {name!r}: {option} is {bounds!r}; give seconds for a warning, and more for critical"
            )
    if not 0 <= options.batch_seconds <= 3600:
        raise DeclarationError(f"queue {name!r}: batch_seconds is {options.batch_seconds}; give 0 to 3600")
    maxima = {"batch_size": 10_000, "concurrency": 1000, "max_concurrency": 1000, "processes": 256}
    for option, maximum in maxima.items():
        size = getattr(options, option)
        if size is not None and size > maximum:
            raise DeclarationError(f"queue {name!r}: {option} is {size}; give at most {maximum}")
    options.check_size(name)
    if not options.thread_safe and (options.concurrency or 1) > 1:
        raise DeclarationError(
            f"queue {name!r}: thread_safe=False runs one job in each process; replace concurrency with processes"
        )
    if kind.is_batch and (options.concurrency or 1) > 1:
        raise DeclarationError(f"queue {name!r}: a batch handler runs one batch at a time; use processes")
    if kind.is_batch and options.prefetch is not None and options.prefetch < options.batch_size:
        raise DeclarationError(f"queue {name!r}: prefetch is below batch_size, so no batch would ever fill")
    if options.using is not None and not options.once:
        raise DeclarationError(f"queue {name!r}: using={options.using!r} says where once=True records; give both")


def check_retry_rules(queue: str, rules: Mapping[type[Exception], RetryRule]) -> None:
    """Raises DeclarationError if a handler's ``retry_rules`` are invalid."""
    if not isinstance(rules, Mapping):
        raise DeclarationError(
            f"queue {queue!r}: retry_rules is {rules!r}; write {{ValueError: RetryRule(max_attempts=1)}}"
        )
    for kind, rule in rules.items():
        if not (isinstance(kind, type) and issubclass(kind, Exception)) or not isinstance(rule, RetryRule):
            raise DeclarationError(
                f"queue {queue!r}: retry_rules has {kind!r}: {rule!r}; "
                "write {ValueError: RetryRule(max_attempts=1)}"
            )
        if rule.drop and (rule.max_attempts, rule.backoff) != (None, None):
            raise DeclarationError(
                f"queue {queue!r}: a job is dropped after {kind.__name__}, so leave out max_attempts and backoff"
            )
        expect(queue, f"max_attempts after {kind.__name__}", rule.max_attempts, int | None, "a whole number", least=1)
        expect(queue, f"backoff after {kind.__name__}", rule.backoff, int | float | None, "seconds, such as 5")
        if rule.backoff is not None and not 0 <= rule.backoff <= 86_400:
            raise DeclarationError(
                f"queue {queue!r}: backoff after {kind.__name__} is {rule.backoff}; give 0 to 86400 seconds"
            )
