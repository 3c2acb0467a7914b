"""Worker classes and calls that come from Zulip."""

from typing import Any

import pytest

from postroom import BatchWorker, Worker, assign_queue, queue_json_publish
from postroom.core.queues import registry
from postroom.core.queues.options import HandlerOptions
from postroom.errors import DeclarationError
from postroom.testing.room import Room


class Single(Worker[int]):
    def consume(self, event: int) -> None: ...


class Batch(BatchWorker[int]):
    def consume_batch(self, events: list[int]) -> None: ...


class Pausing(Batch):
    def pauses(self: Any) -> list[float]:
        return [self.sleep_delay + self.MAX_CONSUME_SECONDS for _ in range(2)]


def options_of(base: type, attributes: dict[str, Any], **given: Any) -> HandlerOptions:
    assign_queue("links", **given)(type("Links", (base,), attributes))
    return registry.assignments()["links"].options


@pytest.mark.parametrize(
    ("base", "attributes", "given", "expected"),
    [
        (Single, {"MAX_CONSUME_SECONDS": 5, "PREFETCH": 7}, {}, HandlerOptions(timeout=5, prefetch=7)),
        (Single, {"MAX_CONSUME_SECONDS": None}, {}, HandlerOptions(timeout=None)),
        (Single, {"MAX_CONSUME_SECONDS": 5, "PREFETCH": 7}, {"timeout": 300.0, "prefetch": None}, HandlerOptions()),
        (Single, {"batch_size": "its own", "sleep_delay": 9}, {}, HandlerOptions()),
        (Single, {"MAX_CONSUME_SECONDS": "10m"}, {}, HandlerOptions(timeout=600)),
        (Batch, {"sleep_delay": "1m"}, {}, HandlerOptions(batch_seconds=60)),
        (Batch, {"batch_size": 5, "sleep_delay": 9}, {}, HandlerOptions(batch_size=5, batch_seconds=9)),
        (
            Batch,
            {"batch_size": 5, "MAX_CONSUME_SECONDS": 2, "PREFETCH": 7},
            {"batch_size": 100},
            HandlerOptions(timeout=200, prefetch=100),
        ),
    ],
)
def test_attributes_set_the_options_that_are_not_given(base, attributes, given, expected, caplog) -> None:
    assert options_of(base, attributes, **given) == expected
    assert not caplog.text


@pytest.mark.parametrize(
    ("base", "attributes", "given"),
    [
        (Batch, {"batch_size": 50_000, "sleep_delay": "short", "PREFETCH": ["author"]}, {}),
        (Batch, {"batch_size": property(lambda self: 5)}, {}),
        (Batch, {"batch_size": 500}, {"prefetch": 100}),
        (Pausing, {"sleep_delay": 60, "MAX_CONSUME_SECONDS": 1}, {}),
    ],
)
def test_attributes_for_other_purposes_are_ignored_with_a_warning(base, attributes, given, caplog) -> None:
    assert options_of(base, attributes, **given) == HandlerOptions(**given)
    for attribute in attributes:
        assert f"Postroom ignores Links.{attribute}, because" in caplog.text


def test_a_worker_knows_its_queue_unless_it_has_a_name_of_its_own(postroom: Room) -> None:
    seen = []

    class Telling(Worker[int]):
        def consume(self: Any, event: int) -> None:
            seen.append((self.queue_name, self.worker_num, self.threaded))

    class Own:
        queue_name = "its own"

    assign_queue("third")(type("Third", (Telling, Own), {}))
    assign_queue("first")(assign_queue("second")(type("Both", (Telling,), {})))
    for queue in ("first", "second", "third"):
        queue_json_publish(queue, 1, lambda event: seen.append("the processor"))
    postroom.drain()
    assert sorted(seen) == [(name, None, False) for name in ("first", "its own", "second")]
    with pytest.raises(TypeError, match="delay=30"):
        queue_json_publish("first", 1, 30)  # type: ignore[arg-type]


@pytest.mark.parametrize("base", [Single, Batch])
def test_the_arguments_of_zulips_base_class_are_accepted(base: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("POSTROOM_WORKER_NUM", "2")

    class Stateful(base):
        def __init__(self, threaded: bool = False, disable_timeout: bool = False, worker_num: int | None = None):
            super().__init__(threaded, disable_timeout, worker_num)

    assign_queue("links")(Stateful)
    assert (Stateful().worker_num, Stateful(worker_num=0).worker_num) == (2, 0)
    assert base(threaded=False, disable_timeout=True, worker_num=3).worker_num == 3
    with pytest.raises(TypeError, match="colour"):
        base(colour="red")


def test_a_later_base_class_of_a_worker_gets_its_arguments() -> None:
    class Client:
        def __init__(self, host: str = "default", port: int = 0) -> None:
            self.address = (host, port)

    class Mixed(Single, Client): ...

    assert (Mixed().address, Mixed("mail", port=25).address) == (("default", 0), ("mail", 25))


def test_a_disabled_worker_declares_only_its_queue(postroom: Room) -> None:
    assign_queue("off", enabled=False, is_test_queue=False)(type("Off", (Single,), {}))
    queue_json_publish("off", 1)
    assert postroom.published("off") == [1]
    assert "off" not in registry.assignments()
    with pytest.raises(DeclarationError, match="instead of is_test_queue, pass enabled="):
        assign_queue("noop", is_test_queue=True)(Single)


def start_handler(room: Room, base: type, attributes: dict[str, Any], **given: Any) -> None:
    options_of(base, attributes, **given)
    queue_json_publish("links", 1)
    room.drain()


@pytest.mark.parametrize("base", [Single, Batch])
@pytest.mark.parametrize(
    "hook", ["setup", "timer_expired", "do_consume", "consume_wrapper", "_handle_consume_exception"]
)
def test_a_hook_of_zulip_is_not_skipped_in_silence(base, hook, postroom, caplog) -> None:
    start_handler(postroom, base, {hook: lambda self: 1 / 0})
    assert f"queue 'links': Postroom never calls Links.{hook}. Instead, " in caplog.text


@pytest.mark.parametrize("attribute", ["batch_size", "sleep_delay", "MAX_CONSUME_SECONDS", "PREFETCH"])
def test_an_option_on_the_instance_is_not_ignored_in_silence(attribute, postroom, caplog) -> None:
    start_handler(postroom, Batch, {"__init__": lambda self: setattr(self, attribute, 7)})
    assert f"Postroom ignores self.{attribute} = 7" in caplog.text


def test_a_constructor_does_not_miss_worker_num_in_silence(postroom, caplog, monkeypatch) -> None:
    monkeypatch.setenv("POSTROOM_WORKER_NUM", "2")
    numbers = []
    start_handler(postroom, Single, {"__init__": lambda self, worker_num=None: numbers.append(worker_num)})
    assert numbers == [None]
    assert "does not pass worker_num to Links.__init__" in caplog.text


def test_a_class_that_loses_nothing_gets_no_warning(postroom, caplog) -> None:
    methods = {"start": lambda self: self.setup(), "setup": lambda self: setattr(self, "batch_size", 7)}
    start_handler(postroom, Batch, methods, batch_size=7)
    assert not caplog.text
