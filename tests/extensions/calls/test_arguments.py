"""No argument is dropped in silence, and one codec serves arguments, results and steps."""

import enum
import time
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Literal, NamedTuple
from uuid import UUID

import msgspec
import pydantic
import pytest
from django.utils.functional import lazy
from django.utils.safestring import SafeString
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from postroom import NeedsNewerCode, flow, job, rewind_flow
from postroom.base.wire.message import Message
from postroom.base.wire.recorded_classes import RecordedClasses, value_type
from postroom.core.runtime import runtime
from postroom.errors import JobFailed, PostroomError, WrongPayload

pytestmark = pytest.mark.usefixtures("own_registry")


def deploy(function):
    registry = runtime.current().registry
    registry.queues.pop("refund", None)
    registry.assignments.pop("refund", None)
    return job("refund", keep_results=3600)(function)


def refund_all(order: int) -> str:
    return "everything"


def refund_some(order: int, cents: int | None = None) -> str:
    return f"{cents} cents"


def test_a_call_with_an_unknown_argument_waits_for_newer_code(postroom):
    event_id = deploy(refund_some).enqueue(7, cents=500)
    deploy(refund_all)
    with pytest.raises(NeedsNewerCode, match="refund has no parameter 'cents' here"):
        postroom.drain()
    assert deploy(refund_some).result(event_id) == "500 cents"


def test_a_call_with_a_removed_parameter_becomes_a_dead_letter_after_a_day(postroom):
    event_id = deploy(refund_some).enqueue(7, cents=500)
    with pytest.raises(JobFailed, match="has no parameter 'cents'"):
        deploy(refund_all).result(event_id)
    assert runtime.current().clock() - time.time() > 86_000


RENAMING_ADVICE = r"'cents'.* The call lacks 'amount'\. .* the call is older than the code: increase version="


def refund_required_amount(order: int, amount: int) -> None: ...


def refund_optional_amount(order: int, amount: int | None = None) -> None: ...


@pytest.mark.parametrize("renamed", [refund_required_amount, refund_optional_amount])
def test_the_message_after_a_renamed_parameter_names_it_and_the_remedy(postroom, renamed):
    deploy(refund_some).enqueue(7, cents=500)
    deploy(renamed)
    with pytest.raises(NeedsNewerCode, match=RENAMING_ADVICE):
        postroom.drain()


def test_the_extra_fields_of_another_publisher_are_ignored_at_once(postroom):
    deploy(refund_all)
    message = Message("foreign", b'{"order": 7, "source": "webhook"}', {}, 0.0)
    runtime.broker().publish("refund", [message], delay=0, timeout=1)
    assert postroom.drain().done == 1


class Colour(enum.Enum):
    RED = "red"


class Customer(pydantic.BaseModel):
    name: str
    since: date = date(2027, 1, 1)


class Supplier(pydantic.BaseModel):
    name: str


@dataclass
class Order:
    customer: Customer
    files: list[Path]


class Parcel(msgspec.Struct):
    weight: Decimal


class Point(NamedTuple):
    x: int
    y: float


CUSTOMERS = st.builds(Customer, name=st.text(max_size=3))
PATHS = st.sampled_from(["a/b.txt", "/ä", "."]).map(Path)
KEYS = [
    (int, st.integers(-(2**70), 2**70)),
    (str, st.text(max_size=5)),
    (UUID, st.uuids()),
    (date, st.dates()),
    (Colour, st.just(Colour.RED)),
]
LEAVES = [
    *KEYS,
    (float, st.floats()),
    (bool, st.booleans()),
    (bytes, st.binary(max_size=5)),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (datetime, st.datetimes(timezones=st.sampled_from([None, UTC]))),
    (timedelta, st.timedeltas(timedelta(days=-9999), timedelta(days=9999))),
    (Literal["a", "b"], st.sampled_from("ab")),
    (Path, PATHS),
    (SafeString, st.just(SafeString("<b>"))),
    (pydantic.HttpUrl, st.just(pydantic.HttpUrl("https://example.com/a"))),
    (Customer, CUSTOMERS),
    (Supplier | Customer, CUSTOMERS | st.builds(Supplier, name=st.just("a"))),
    (Order, st.builds(Order, CUSTOMERS, st.lists(PATHS, max_size=2))),
    (Parcel, st.just(Parcel(Decimal("1.50")))),
    (Point, st.just(Point(1, 2.5))),
    (int, st.just("no number")),
]


def containers(inner):
    return st.one_of(
        inner.map(lambda kind: (list[kind[0]], st.lists(kind[1], max_size=2))),
        inner.map(lambda kind: (kind[0] | None, kind[1] | st.none())),
        st.sampled_from(KEYS).map(lambda kind: (set[kind[0]], st.sets(kind[1], max_size=1))),
        st.tuples(inner, inner).map(lambda two: (tuple[two[0][0], two[1][0]], st.tuples(two[0][1], two[1][1]))),
        st.tuples(st.sampled_from(KEYS), inner).map(
            lambda two: (dict[two[0][0], two[1][0]], st.dictionaries(two[0][1], two[1][1], max_size=1))
        ),
    )


KINDS = st.recursive(st.sampled_from(LEAVES), containers, max_leaves=3)
REFUSED = "refused"


def as_argument(postroom, annotation, value):
    arrived = []

    def take(argument):
        arrived.append(argument)

    take.__annotations__ = {"argument": annotation}
    job(take).enqueue(value)
    postroom.drain()
    return arrived[0]


def giving(annotation, value):
    def give():
        return value

    give.__annotations__ = {"return": annotation}
    return give


def as_result(postroom, annotation, value):
    give = job(keep_results=60)(giving(annotation, value))
    return give.result(give.enqueue())


def as_step(postroom, annotation, value):
    arrived, give = [], giving(annotation, value)

    @flow
    def replayed(run):
        result = run.step(give)
        run.sleep(1)
        str(result)  # A lost result raises when it is used.
        arrived.append(result)

    replayed.enqueue()
    postroom.drain()
    return arrived[0]


def outcome(use, postroom, annotation, value):
    registry = runtime.current().registry
    registry.queues.clear()
    registry.assignments.clear()
    try:
        return use(postroom, annotation, value)
    except PostroomError:
        return REFUSED


@pytest.mark.medium
@settings(max_examples=150, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(st.data())
def test_a_value_arrives_as_it_was_sent_or_is_refused_in_all_three_uses(postroom, data):
    annotation, values = data.draw(KINDS)
    value = data.draw(values)
    argument, result, step = (outcome(use, postroom, annotation, value) for use in (as_argument, as_result, as_step))
    assert argument in (value, REFUSED)
    assert result == argument
    if isinstance(value_type(annotation), RecordedClasses):  # Only a step may have such an annotation.
        assert argument is REFUSED
        assert step in (value, REFUSED)
        return
    # A finished step that has returned plain JSON hands it on even if it contradicts the annotation.
    assert step == argument or (
        argument is REFUSED and step == value == msgspec.json.decode(msgspec.json.encode(value))
    )


@pytest.mark.parametrize("use", [as_argument, as_result, as_step])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Path, Path("a/b.txt")),
        (Order, Order(Customer(name="ada"), [Path("a")])),
        (tuple[Customer, bytes], (Customer(name="ada"), b"\xff")),
        (pydantic.HttpUrl, pydantic.HttpUrl("https://example.com/")),
        (str, lazy(lambda: "Welcome", str)()),
    ],
    ids=["path", "nested model", "bytes beside a model", "url", "lazy text"],
)
def test_these_are_accepted(postroom, use, annotation, value):
    assert use(postroom, annotation, value) == value


def test_a_model_does_not_arrive_as_its_twin():
    class Twin(pydantic.BaseModel):
        name: str

    @job
    def greet(who: Supplier | Twin) -> None: ...

    with pytest.raises(WrongPayload, match="Twin would be read as Supplier"):
        greet.enqueue(Twin(name="ada"))


created = []


def create(number: int):
    created.append(number)
    return object() if len(created) == 1 else number


@pytest.mark.parametrize("parallel", [False, True])
@pytest.mark.parametrize("is_used", [False, True])
def test_a_step_whose_result_cannot_be_stored_has_finished(postroom, parallel, is_used):
    @flow
    def sell(run):
        order = run.each(create, [7])[0] if parallel else run.step(create, 7)
        run.sleep(1)
        return order + 1 if is_used else object()

    created.clear()
    flow_id = sell.enqueue()
    postroom.drain(raises=False)
    status = sell.status(flow_id)
    assert created == [7]
    if is_used:
        assert status.state == "dead"
        assert "step 'create' is done, but its result cannot be used: the result is not JSON" in status.error
        rewind_flow(sell, flow_id, "create")
        assert sell.result(flow_id) == 8
    else:
        assert status.state == "done"
        with pytest.raises(PostroomError, match="is done, but its result was not kept"):
            sell.result(flow_id)
