"""Declaring queues and workers, and the mistakes that are caught there."""

import functools
import importlib
import inspect
import os
import re
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from postroom import BatchWorker, Queue, RetryRule, Worker, assign_queue, cron, queue_json_publish
from postroom.core.queues import registry
from postroom.core.runtime import runtime
from postroom.errors import DeclarationError, UnknownQueue, WrongPayload
from tests import forked


@dataclass
class Invite:
    email: str


def test_an_unknown_queue_names_the_closest() -> None:
    Queue("declared_invites")
    with pytest.raises(
        UnknownQueue, match=r"no queue 'declared_invite' is declared; did you mean 'declared_invites'"
    ):
        registry.find_queue("declared_invite")


def test_an_unknown_queue_loads_the_workers_once() -> None:
    loads = []

    def load() -> None:
        loads.append(1)
        Queue("late")

    runtime.current().registry.find_handlers_with(load)
    assert registry.find_queue("late").name == "late"
    with pytest.raises(UnknownQueue):
        registry.find_queue("later")
    assert loads == [1]


def _options(declares: Callable[..., Any]) -> list[str]:
    return [name for name, its in inspect.signature(declares).parameters.items() if its.kind is its.KEYWORD_ONLY]


@pytest.mark.parametrize("option", _options(Queue))
def test_assign_queue_refuses_an_option_of_the_queue(option: str) -> None:
    with pytest.raises(DeclarationError, match=rf"no option {option}: that belongs to Queue\(…, {option}=1\)"):
        assign_queue("misplaced", **{option: 1})


@pytest.mark.parametrize("option", _options(assign_queue))
def test_a_queue_refuses_an_option_of_the_handler(option: str) -> None:
    with pytest.raises(DeclarationError, match=rf"no option {option}: that belongs to assign_queue\(…, {option}=1\)"):
        Queue("misplaced", **{option: 1})


def test_an_option_that_nothing_has() -> None:
    with pytest.raises(TypeError, match="max_atempts"):
        assign_queue("misplaced", max_atempts=1)


@pytest.mark.parametrize("name", ["", "a b", "é", "x.dead", "-x", ".x", "x" * 101, "x\n", "a/b", "a%b"])
def test_invalid_queue_names_are_refused(name: str) -> None:
    with pytest.raises(DeclarationError, match="cannot name a queue"):
        Queue(name)


@pytest.mark.parametrize(
    "options",
    [
        {"max_attempts": 0},
        {"max_crashes": 0},
        {"max_bytes": 0},
        {"max_bytes": 16 * 2**20 + 1},
        {"backoff": -1},
        {"version": 0},
        {"version": 2},
    ],
)
def test_invalid_queue_options_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(DeclarationError, match="queue 'q'"):
        Queue("q", dict, **options)


def test_a_handler_in_the_place_of_its_queue_is_refused() -> None:
    """As ``@assign_queue`` without parentheses gives it."""

    def send(event: dict[str, Any]) -> None: ...

    with pytest.raises(
        DeclarationError, match=r"was given .*send, which is not a queue: write @assign_queue\(QUEUE\)"
    ):
        assign_queue(send)  # type: ignore[arg-type]
    assert registry.assignments() == {}


def test_a_second_declaration_is_refused_with_both_places() -> None:
    Queue("twice", int)
    with pytest.raises(
        DeclarationError, match=r"declared twice, at .*declarations\.py:\d+ and at .*declarations\.py:\d+;"
    ):
        Queue("twice", int)

    @assign_queue("twice")
    def first(event: Any) -> None: ...

    with pytest.raises(DeclarationError, match=r"already, .*first at .*\.py:\d+; .*second at .*\.py:\d+ cannot"):

        @assign_queue("twice")
        def second(event: Any) -> None: ...


def test_a_name_alone_declares_the_queue_by_the_annotation() -> None:
    @assign_queue("by_function")
    def work(event: Invite) -> None: ...

    @assign_queue("by_async")
    async def work_too(event: Invite) -> None: ...

    @assign_queue("by_class")
    class Work(Worker[Invite]):
        def consume(self, event: Invite) -> None: ...

    @assign_queue("by_batch")
    class Batch(BatchWorker[Invite]):
        def consume_batch(self, events: list[Invite]) -> None: ...

    @assign_queue("by_subclass")
    class Sub(Work): ...

    @assign_queue("by_nothing")
    def anything(event): ...  # type: ignore[no-untyped-def]

    for name in ("by_function", "by_async", "by_class", "by_batch", "by_subclass"):
        assert registry.find_queue(name).payload is Invite
    assert registry.find_queue("by_nothing").payload is Any
    kinds = {name: assignment.kind for name, assignment in registry.assignments().items()}
    assert kinds["by_async"] == "async"
    assert kinds["by_batch"] == "batch"
    assert kinds["by_subclass"] == "worker"


def test_a_handler_for_another_payload_type_is_refused() -> None:
    queue = Queue("typed", Invite)
    with pytest.raises(DeclarationError, match="consumes <class 'int'>, but queue 'typed' carries"):

        @assign_queue(queue)  # type: ignore[arg-type, unused-ignore]
        def work(event: int) -> None: ...


def test_an_object_that_cannot_be_a_handler_is_refused() -> None:
    class NotOne: ...

    class Unfinished(Worker[Any]): ...

    class Lazy(Worker[Any]):
        async def start(self) -> None: ...

        def consume(self, event: Any) -> None: ...

    class Yields(BatchWorker[Any]):
        def consume_batch(self, events: list[Any]) -> Iterator[int]:  # type: ignore[override]
            yield 1

    def generator(event: Any) -> Iterator[int]:
        yield 1

    async def async_generator(event: Any) -> AsyncIterator[int]:
        yield 1

    def no_argument() -> None: ...

    def two_arguments(email: str, name: str) -> None: ...

    class TwoArguments(Worker[Any]):
        def consume(self, event: Any, more: Any) -> None: ...  # type: ignore[override]

    for target, why in [
        (NotOne, "must be a Worker"),
        (7, "must be a Worker"),
        (print, "must be a Worker"),
        (Unfinished, "does not define consume"),
        (Lazy, "start is async, and consume is not"),
        (Yields, "consume_batch is a generator"),
        (generator, "is a generator"),
        (async_generator, "is a generator"),
        (no_argument, r"no_argument\(\) cannot be a handler.*add a parameter"),
        (type("NoSelf", (Worker,), {"consume": lambda event: None}), "needs self as its first parameter"),
        (
            two_arguments,
            r"two_arguments\(email, name\) cannot be a handler, because that is called with one argument",
        ),
        (TwoArguments, r"consume\(self, event, more\) cannot be a handler"),
    ]:
        with pytest.raises(DeclarationError, match=why):
            assign_queue("never")(target)  # type: ignore[type-var]


def test_a_decorator_may_supply_further_arguments() -> None:
    def with_a_connection(worker: Callable[[Invite, str], None]) -> Callable[[Invite], None]:
        @functools.wraps(worker)
        def consume(event: Invite) -> None:
            worker(event, "connection")

        return consume

    @assign_queue("decorated")
    @with_a_connection
    def work(event: Invite, connection: str) -> None: ...

    assert registry.find_queue("decorated").payload is Invite


@pytest.mark.parametrize(
    "options",
    [
        {"concurrency": 0},
        {"concurrency": 1001},
        {"processes": 0},
        {"processes": 257},
        {"prefetch": 0},
        {"batch_size": 0},
        {"batch_size": 10_001},
        {"batch_seconds": -1},
        {"batch_seconds": float("nan")},
        {"timeout": 0},
        {"timeout": float("nan")},
        {"recycle_events": 0},
        {"recycle_memory": 0},
    ],
)
def test_invalid_handler_options_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(DeclarationError, match="queue 'optional'"):

        @assign_queue("optional", **options)
        def work(event: Any) -> None: ...


def test_impossible_batch_options_are_refused() -> None:
    class Batch(BatchWorker[Any]):
        def consume_batch(self, events: list[Any]) -> None: ...

    with pytest.raises(DeclarationError, match="one batch at a time"):
        assign_queue("batched", concurrency=2)(Batch)
    with pytest.raises(DeclarationError, match="no batch would ever fill"):
        assign_queue("batched2", prefetch=10, batch_size=20)(Batch)


@dataclass
class Entry:
    account: int
    note: str = ""


def test_order_by_must_name_an_existing_field() -> None:
    with pytest.raises(DeclarationError, match=r"'ledger'.*'acount', which is not a field .*did you mean 'account'"):
        Queue("ledger", Entry, order_by="acount")
    with pytest.raises(DeclarationError, match="give a field's name, a tuple of names, or a function"):
        Queue("ledger", Entry, order_by=7)  # type: ignore[call-overload]


def test_an_order_is_checked_against_what_the_worker_takes() -> None:
    queue: Queue[Any] = Queue("ledger", order_by="acount")
    with pytest.raises(DeclarationError, match="did you mean 'account'"):

        @assign_queue(queue)
        def book(event: Entry) -> None: ...


def test_a_batch_worker_cannot_keep_an_order() -> None:
    with pytest.raises(DeclarationError, match="'ledger' has order_by, and a batch handler"):

        @assign_queue(Queue("ledger", Entry, order_by="account"))
        class Books(BatchWorker[Entry]):
            def consume_batch(self, events: list[Entry]) -> None: ...


def test_a_key_is_text_or_a_whole_number() -> None:
    by_field = Queue("ledger", Entry, order_by="account")
    by_function = Queue("journal", Entry, order_by=lambda entry: entry.note)
    anything: Queue[Any] = Queue("anything_ordered", order_by="who")
    assert by_field.order is not None
    assert by_field.order.key(Entry(7)) == "7"
    assert by_function.order is not None
    assert by_function.order.key(Entry(7, "ä")) == "ä"
    long = by_function.order.key(Entry(7, "ä" * 200))
    assert long.startswith("blake2b:")
    assert long != by_function.order.key(Entry(7, "ä" * 201))
    assert anything.order is not None
    for wrong in ({"who": None}, {"who": 1.5}, {"who": {}}, {}, [1]):
        with pytest.raises(WrongPayload, match="'anything_ordered' has no key for order_by: who is"):
            anything.order.key(wrong)


def test_a_module_whose_import_failed_says_the_same_when_it_is_imported_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "halfway.py").write_text(
        "from postroom import Queue, assign_queue\n"
        "first = Queue('first')\n"
        "@assign_queue('named')\n"
        "def work(event: int) -> None: ...\n"
        "Queue('second', max_attempts=0)\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    for _ in range(2):
        with pytest.raises(DeclarationError, match="'second': max_attempts is 0"):
            importlib.import_module("halfway")


def test_wrong_declarations_are_kept_where_all_are_to_be_shown() -> None:
    runtime.current().registry.collect_errors()
    before = registry.queues()
    good = Queue("good", int)
    bad = Queue("bad", object, max_attempts=0)
    again = Queue("good", str)

    @assign_queue(good, timeout=0)
    def work(event: int) -> None: ...

    @assign_queue(bad)  # what is wrong about the queue is told; its worker is right
    def work_too(event: int) -> None: ...

    assert [queue for queue in registry.queues() if queue not in before] == [good]
    assert bad.name == "bad"
    assert again.payload is str
    errors = [(place.file, str(error)) for error, place in runtime.current().registry.errors or ()]
    assert {file for file, _ in errors} == {__file__}
    assert [text.partition(":")[0].partition(",")[0] for _, text in errors] == [
        "queue 'bad'",
        "queue 'good' is declared twice",
        "queue 'good'",
    ]


def test_using_is_accepted_only_with_once() -> None:
    @assign_queue("once", once=True, using="other")
    def book(event: Any) -> None: ...

    options = registry.assignments()["once"].options
    assert (options.once, options.using) == (True, "other")
    with pytest.raises(DeclarationError, match="'using': using='other' says where once=True records; give both"):

        @assign_queue("using", using="other")
        def book_there(event: Any) -> None: ...


def test_an_annotation_that_names_nothing() -> None:
    @assign_queue("vague")
    def work(event: "NoSuchType") -> None: ...  # type: ignore[name-defined]  # noqa: F821, UP037

    with pytest.raises(
        DeclarationError, match=r"annotations of .*work cannot be read: .*'NoSuchType' is not defined"
    ):
        queue_json_publish("vague", {})


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"limit": 0}, "limit is 0, it must be at least 1"),
        ({"rate": "fast"}, "rate is 'fast'; write \"10/s\""),
        ({"rate": "0/s"}, "rate is '0/s'; write \"10/s\""),
        ({"total_limit": 0}, "total_limit is 0, it must be at least 1"),
        ({"total_rate": "fast"}, "total_rate is 'fast'"),
        ({"limit": 1, "total_limit": 2}, "both count the whole queue"),
        ({"limit": 1, "limit_by": "acount"}, "limit_by is 'acount', which is not a field of its payload"),
        ({"unique_by": "account", "order_by": "account"}, "leave out unique_by"),
        ({"unique_by": "acount"}, "unique_by is 'acount', which is not a field of its payload"),
        ({"fair_by": str, "limit_by": "account", "limit": 1}, "leave out fair_by"),
        ({"debounce": 5}, "give unique_by= too"),
        ({"keep": "first"}, "give unique_by= too"),
        ({"unique_by": "account", "keep": "last"}, 'give "latest" or "first"'),
        ({"unique_by": "account", "debounce": "5 s."}, "give seconds or a duration"),
        ({"unique_by": "account", "debounce": 5, "debounce_max": 2}, "needs a debounce of at most 2 s"),
        ({"order_by": "account", "priorities": True}, "leave out priorities"),
    ],
)
def test_impossible_limits_are_refused(options: Any, says: str) -> None:
    with pytest.raises(DeclarationError, match=re.escape(says)):
        Queue("limited", Entry, **options)


def test_a_batch_worker_has_no_limits() -> None:
    with pytest.raises(DeclarationError, match="which are for single jobs"):

        @assign_queue(Queue("limited", Entry, rate="10/s"))
        class Books(BatchWorker[Entry]):
            def consume_batch(self, events: list[Entry]) -> None: ...


def test_a_unique_event_cannot_be_skipped_as_known() -> None:
    with pytest.raises(DeclarationError, match="Use one of the two"):

        @assign_queue(Queue("unique", Entry, unique_by="account"), once=True)
        def book(entry: Entry) -> None: ...


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"timeout": "10"}, "timeout is '10'; give seconds or a duration such as"),
        ({"concurrency": "4"}, "concurrency is '4'; give a whole number"),
        ({"processes": 1.5}, "processes is 1.5; give a whole number"),
        ({"prefetch": 1.5}, "prefetch is 1.5; give a whole number"),
        ({"batch_seconds": "1"}, "batch_seconds is '1'; give seconds"),
        ({"once": "yes"}, "once is 'yes'; give True or False"),
        ({"steady": "30"}, "steady is '30'; give seconds for a warning"),
        ({"burst": 30}, "burst is 30; give seconds for a warning"),
        (
            {"retry_rules": {ValueError: RetryRule("3")}},
            "retry_rules: max_attempts after ValueError is '3'; give a whole number",
        ),  # type: ignore[arg-type]
        ({"every": cron(5)}, "cron(5): write a text"),  # type: ignore[arg-type]
        ({"every": [5]}, "every=[5]: write"),
    ],
)
def test_handler_options_of_a_wrong_type_are_refused(options: Any, says: str) -> None:
    with pytest.raises(DeclarationError, match=re.escape(f"queue 'typed': {says}")):

        @assign_queue("typed", **options)
        def work(event: Any) -> None: ...


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"max_attempts": "3"}, "max_attempts is '3'; give a whole number"),
        ({"max_bytes": None}, "max_bytes is None; give a whole number"),
        ({"backoff": "5"}, "backoff is '5'; give seconds"),
        ({"limit": "2"}, "limit is '2'; give a whole number"),
        ({"version": 2, "upgrade": "up"}, "upgrade is 'up'; give a function"),
    ],
)
def test_queue_options_of_a_wrong_type_are_refused(options: Any, says: str) -> None:
    with pytest.raises(DeclarationError, match=re.escape(f"queue 'typed': {says}")):
        Queue("typed", **options)


def test_a_whole_number_may_be_written_as_1e6() -> None:
    assert repr(Queue("typed", max_bytes=1e6).max_bytes) == "1000000"  # type: ignore[call-overload]


@pytest.mark.slow
def test_a_script_that_is_imported_again_declares_its_queues_again(tmp_path: Path) -> None:
    (tmp_path / "web.py").write_text(
        "from dataclasses import dataclass\n"
        "from postroom import Queue, assign_queue\n"
        "@dataclass\nclass Invite:\n    email: str\n"
        "@assign_queue(Queue('declared', Invite))\ndef send(event: Invite) -> None: ...\n"
        "@assign_queue('named')\ndef remind(event: Invite) -> None: ...\n"
        "if __name__ == '__main__':\n"
        "    import web\n"
        "    from postroom.core.queues import registry\n"
        "    print(*(each.target.__module__ for each in registry.assignments().values()))\n"
        "    Queue('declared')\n"
    )
    result = forked.run(["web.py"], tmp_path, os.environ)
    assert result.stdout == "web web\n", result.stderr
    assert "queue 'declared' is declared twice, at " in result.stderr
