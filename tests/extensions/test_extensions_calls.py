"""However a job is called, its arguments arrive with the same values and types, or are always refused."""

import enum
import random
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, is_dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, Literal, NamedTuple, NewType, NotRequired, ReadOnly, Required, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pytest
from cryptography.fernet import Fernet
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, HttpUrl, SecretStr, field_validator

from postroom import Schedules, Secret, flow, job, queue_json_publish
from postroom.base.wire.codec import encode_custom_value
from postroom.base.wire.message import Message
from postroom.cli.main import main
from postroom.core.runtime import runtime
from postroom.errors import DeclarationError, PostroomError, WrongPayload
from postroom.operate.events.dead import find_dead_letters, replace_dead_letter
from tests import long_runs

pytestmark = pytest.mark.usefixtures("own_registry")


class Colour(enum.Enum):
    RED = "red"


class Filter(BaseModel):
    account: UUID | str
    since: datetime | str


@dataclass
class Address:
    city: str
    since: date


class Parcel(msgspec.Struct):
    weight: Decimal


NOW = datetime(2027, 1, 2, 3, 4, tzinfo=UTC)
KEYS = [(int, -(2**70)), (str, 'ä"\\'), (UUID, UUID(int=7)), (date, NOW.date()), (Colour, Colour.RED)]
LEAVES = [
    *KEYS,
    (float, 0.1),
    (bool, True),
    (bytes, b"\xff\xfe\xfb"),
    (Decimal, Decimal("1.50")),
    (datetime, NOW),
    (timedelta, timedelta(days=-1, seconds=5)),
    (Literal["a", "b"], "b"),
    (Path, Path("a/b.txt")),
    (Address, Address("Ulm", NOW.date())),
]
OF_MSGSPEC = [(Parcel, Parcel(Decimal("2.50")))]
OF_PYDANTIC = [
    (HttpUrl, HttpUrl("https://example.com/a")),
    (Filter, Filter(account=UUID(int=1), since=NOW)),
    (dict[str, str | SecretStr], {"Accept": "text/csv", "Authorization": SecretStr("blue")}),
]
WRONG = [
    (int, "no number", "Expected `int`, got `str`"),
    (list[date], ["never"], "Invalid RFC3339 encoded date"),
    (Address, {"city": "Ulm"}, "Object missing required field `since`"),
    (HttpUrl, "no address", "Input should be a valid URL"),
    (Filter, {"account": "a"}, "Field required"),
]
SECRETS = [{}, {"token": (Secret, Secret("green"))}, {"token": (SecretStr, SecretStr("green"))}]

arrived = []


def drawn(chance, leaves, depth=2):
    """Returns an annotation and a value of it."""
    form = chance.randrange(7) if depth else 0
    if form < 2:
        return chance.choice(leaves)
    annotation, value = drawn(chance, leaves, depth - 1)
    key_type, key = chance.choice(KEYS)
    other_type, other = drawn(chance, leaves, depth - 1)
    return [
        (list[annotation], [value]),
        (annotation | None, chance.choice([value, None])),
        (dict[key_type, annotation], {key: value}),
        (tuple[annotation, other_type], (value, other)),
        (frozenset[key_type], frozenset([key])),
    ][form - 2]


def described(value):
    """Returns a value with the type of each of its parts."""
    if isinstance(value, set | frozenset):  # A flow gets a subclass with a fixed order.
        return isinstance(value, set), frozenset(map(described, value))
    if isinstance(value, datetime):
        return value.isoformat(), value.tzinfo
    if isinstance(value, BaseModel) or is_dataclass(value):
        return type(value), described(vars(value))
    if isinstance(value, dict | frozendict):
        return isinstance(value, dict), {described(key): described(item) for key, item in value.items()}
    return type(value), list(map(described, value)) if isinstance(value, list | tuple) else value


class Call:
    """A generated signature with its values. Each method in ``WAYS`` sends them."""

    def __init__(self, parameters, postroom, monkeypatch, capsys):
        self.annotations = {name: annotation for name, (annotation, _) in parameters.items()}
        self.values = {name: value for name, (_, value) in parameters.items()}
        self.postroom = postroom
        self.monkeypatch = monkeypatch
        self.capsys = capsys

    def function(self, is_flow=False, has_defaults=False):
        source = f"def take({'run, ' * is_flow}{', '.join(self.values)}): arrived.append(locals())"
        scope = {"arrived": arrived, "__name__": __name__}
        exec(source, scope)
        take = scope["take"]
        take.__annotations__ = dict(self.annotations)
        take.__defaults__ = tuple(self.values.values()) if has_defaults else None
        self.monkeypatch.setattr(sys.modules[__name__], "take", take, raising=False)
        return take

    def json(self):
        def hook(value):
            return str(value) if isinstance(value, HttpUrl) else encode_custom_value(value)

        return msgspec.json.encode(self.values, enc_hook=hook).decode()

    def in_flow(self, act):
        flow("outer")(lambda run: act(run) and None).enqueue()

    def enqueue(self):
        job(self.function()).enqueue(**self.values)

    def enqueue_many(self):
        job(self.function()).enqueue_many([tuple(self.values.values())])

    def job_as_step(self):
        take = job(max_attempts=1)(self.function())
        self.in_flow(lambda run: run.step(take, **self.values))

    def parallel_step(self):
        take = self.function()
        self.in_flow(lambda run: run.all(partial(take, **self.values)))

    def flow_arguments(self):
        flow(self.function(is_flow=True)).enqueue(**self.values)

    def tick(self):
        take = job(every="1h")(self.function(has_defaults=True))
        queue_json_publish(take.queue, {"due": "2030-01-01T00:00:00Z"})

    def schedule(self):
        schedules = Schedules()
        schedules.set("weekly", job(self.function()), self.values, every="300d", paused=True)
        self.postroom.drain()
        schedules.run_now("weekly")

    def edit(self):
        broker = runtime.broker()
        job(self.function())
        broker.publish("take", [Message("broken", b"[", {}, 0.0)], delay=0, timeout=1)
        self.postroom.drain(raises=False)
        (letter,) = find_dead_letters(broker, "take", ["broken"], lambda _: None)["broken"]
        replace_dead_letter(broker, "take", letter, self.json())

    def command(self):
        job(self.function())
        if main(["publish", "take", self.json()]):
            raise WrongPayload(self.capsys.readouterr().err.removeprefix("postroom: ").strip())

    def step_result(self):
        def giving(name):
            def give():
                self.runs += 1
                return self.values[name]

            give.__annotations__ = {"return": self.annotations[name]}
            return give

        def replay(run):
            results = {name: run.step(giving(name)) for name in self.values}
            run.sleep(1)
            arrived.append(results)

        self.in_flow(replay)

    def giving(self):
        def give(run=None):
            self.runs += 1
            return self.values["first"]

        give.__annotations__ = {"return": self.annotations["first"]}
        give.__qualname__ = "give"
        self.monkeypatch.setattr(sys.modules[__name__], "give", give, raising=False)
        return give

    def parallel_result(self):
        give = self.giving()
        self.in_flow(lambda run: arrived.append({"first": run.all(give)[0]}))

    def result_of_job_as_step(self):
        give = job(self.giving())
        self.in_flow(lambda run: arrived.append({"first": run.step(give)}))

    def child_result(self):
        give = flow(self.giving())
        self.in_flow(lambda run: arrived.append({"first": run.step(give)}))

    def job_result(self):
        give = job(keep_results=60)(self.giving())
        arrived.append({"first": give.result(give.enqueue())})

    def flow_result(self):
        give = flow(self.giving())
        arrived.append({"first": give.result(give.enqueue())})

    def outcome(self, way):
        """Returns what has arrived, or the words of the refusal."""
        registry = runtime.current().registry
        registry.queues.clear()
        registry.assignments.clear()
        arrived.clear()
        self.runs = 0
        try:
            getattr(self, way)()
            self.postroom.drain()
        except WrongPayload as error:
            assert arrived == []
            return str(error)
        (arguments,) = arrived
        return described({name: arguments[name] for name in self.values})


AS_A_JOB = ["enqueue", "enqueue_many", "job_as_step", "schedule", "edit", "command"]
TYPED_BY_PEOPLE = ["edit", "command"]
WAYS = [*AS_A_JOB, "parallel_step", "flow_arguments", "tick", "step_result"]


@pytest.fixture
def call_of(postroom, monkeypatch, capsys):
    monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", Fernet.generate_key().decode())
    return lambda parameters: Call(parameters, postroom, monkeypatch, capsys)


SLOW_SEEDS = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(8, long_runs.size(20, 50))]


@pytest.mark.medium
@pytest.mark.parametrize("seed", [*range(8), *SLOW_SEEDS])
def test_values_arrive_equal_and_of_the_same_type_on_every_way(call_of, seed):
    chance = random.Random(seed)
    leaves = LEAVES + chance.choice([OF_MSGSPEC, OF_PYDANTIC]) * 4
    parameters = {name: drawn(chance, leaves) for name in ["first", "second"][: chance.randint(1, 2)]}
    for secret in SECRETS:
        call = call_of(parameters | secret)
        assert {way: call.outcome(way) for way in WAYS} == dict.fromkeys(WAYS, described(call.values)), parameters


@pytest.mark.parametrize("annotation", [Any, frozendict])
@pytest.mark.parametrize("value", [frozendict(a=1), frozendict({7: frozendict(day=NOW.date())})])
def test_a_frozendict_stays_frozen_and_keeps_its_types(call_of, annotation, value):
    call = call_of({"first": (annotation, value)})
    ways = ["enqueue", "job_as_step", "parallel_step", "flow_arguments", "step_result", "parallel_result"]
    assert {way: call.outcome(way) for way in ways} == dict.fromkeys(ways, described(call.values))


@pytest.mark.parametrize("secret", SECRETS[:2], ids=["alone", "with a secret"])
@pytest.mark.parametrize(("annotation", "value", "reason"), WRONG)
def test_a_wrong_value_is_refused_in_the_same_words_on_every_way(call_of, annotation, value, reason, secret, caplog):
    """A tick sends no values. A finished step cannot be refused, so its reason is logged."""
    call = call_of({"first": (annotation, value)} | secret)
    (words,) = {call.outcome(way) for way in AS_A_JOB if way not in TYPED_BY_PEOPLE}
    assert reason in words
    (plain_words,) = {call.outcome(way) for way in TYPED_BY_PEOPLE}
    assert plain_words.startswith("the payload for queue 'take' does not match take: first")
    assert reason in call.outcome("parallel_step")
    assert reason in call.outcome("flow_arguments")
    caplog.clear()
    with suppress(DeclarationError):  # The flow fails when it uses plain JSON in place of a class.
        call.outcome("step_result")
    assert reason in caplog.text


@dataclass
class Payment:
    order: int


@dataclass
class Declined(Payment):
    reason: str


class Approved(BaseModel):
    by: str


class Rejected(BaseModel):
    by: str


class Limited(Approved):
    limit: int


class Review(BaseModel):
    verdict: Approved | Rejected


class Price(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def from_euros(cls, value):
        return value * 100


@dataclass
class Weight:
    grams: int

    def __post_init__(self):
        self.grams *= 1000


class Recipients(BaseModel, str_strip_whitespace=True):
    greeting: str = " Hello "
    users: list[int] = []

    @field_validator("users")
    @classmethod
    def remove_duplicates(cls, users):
        return list(set(users))


@dataclass
class Stamped:
    token: UUID | None = None

    def __post_init__(self):
        self.token = uuid4()


class Reference(BaseModel):
    target: str | Path


class Basket(TypedDict, extra_items=Decimal):
    count: int


class GiftBasket(Basket):
    note: NotRequired[str]


class Tagged[T](TypedDict, total=False, extra_items=ReadOnly[Address]):
    tag: Required[T]


class Label(TypedDict):
    text: str


class Seal(TypedDict, closed=True):
    text: str


class Span(NamedTuple):
    start: date
    rest: Any


@dataclass
class Constant:
    number: Final[int]


OrderId = NewType("OrderId", int)
type Pair[T] = tuple[T, T]

BERLIN = ZoneInfo("Europe/Berlin")
ZONES = st.sampled_from([None, UTC, BERLIN, ZoneInfo("America/New_York")])
SCALARS = {
    int: st.integers(),
    str: st.text(max_size=3),
    float: st.floats(allow_nan=False, allow_infinity=False),
    bytes: st.binary(max_size=3),
    Decimal: st.decimals(-100, 100, places=2),
    UUID: st.uuids(),
    date: st.dates(),
    timedelta: st.timedeltas(timedelta(days=-9), timedelta(days=9)),
    datetime: st.datetimes(datetime(2030, 1, 1), datetime(2031, 1, 1), timezones=ZONES)
    | st.sampled_from(
        [datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN), datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN)]
    ),
    Path: st.just(Path("a/b.txt")),
}
ARRIVING = [
    (Recipients, Recipients()),
    (Recipients, Recipients(greeting="", users=[7, 15])),
    (Stamped, Stamped()),
    (Reference, Reference(target=Path("a"))),
    (Filter, Filter(account=str(UUID(int=1)), since=NOW.astimezone(BERLIN))),
    (Filter, Filter(account=UUID(int=1), since=NOW.isoformat())),
]
OF_TYPING = [
    (Basket, {"tea": Decimal("1.50"), "count": 1}),
    (GiftBasket, {"count": 1, "note": "Enjoy", "tea": Decimal(2)}),
    (Tagged[UUID], {"tag": UUID(int=1), "home": Address("Ulm", NOW.date())}),
    (Seal, {"text": "a"}),
    (Span, Span(NOW.date(), (1, (2,)))),
    (Constant, Constant(1)),
    (OrderId, OrderId(7)),
    (Pair[date], (NOW.date(), NOW.date())),
    (Annotated[Literal["a", 1], "a note"], 1),
    (Mapping[str, Sequence[Any]], {"pairs": [(7, "news"), ()]}),
]
WITH_UNNAMED_KEYS = [(Label, {"text": "a", "day": NOW.date(), "pair": (1, 2)})]
ONLY_AS_RESULTS = [
    (Payment, Declined(7, "no funds")),
    (Review, Review(verdict=Limited(by="ada", limit=3))),
    (Approved | Rejected, Rejected(by="ada")),
]
NEVER = [(Price, Price(cents=5)), (Weight, Weight(2)), (Any, Payment(7)), (Any, Colour.RED)]
OF_ARGUMENTS = ["enqueue", "enqueue_many", "job_as_step", "schedule", "parallel_step", "flow_arguments"]
OF_RESULTS = ["step_result", "parallel_result", "result_of_job_as_step", "child_result", "job_result", "flow_result"]
CONTAINERS = ["list", "tuple", "dict", "extra item", "optional", "field"]


@st.composite
def annotated_values(draw, depth=2):
    """Draws an annotation, a value of it, and the ways on which that must be refused."""
    form = draw(st.sampled_from(["scalar", "set", "record", "typing", *CONTAINERS * bool(depth)]))
    cls = draw(st.sampled_from(list(SCALARS)))
    declared = draw(st.sampled_from([cls, Any]))
    if form == "scalar":
        return declared, draw(SCALARS[cls]), []
    if form == "set":
        return draw(st.sampled_from([set[declared], Any])), draw(st.sets(SCALARS[cls], max_size=6)), []
    if form == "record":
        records, refused = draw(
            st.sampled_from([(ARRIVING, []), (ONLY_AS_RESULTS, OF_ARGUMENTS), (NEVER, OF_ARGUMENTS + OF_RESULTS)])
        )
        return *draw(st.sampled_from(records)), refused
    if form == "typing":
        values, refused = draw(st.sampled_from([(OF_TYPING, []), (OF_TYPING, []), (WITH_UNNAMED_KEYS, OF_ARGUMENTS)]))
        return *draw(st.sampled_from(values)), refused
    annotation, value, refused = draw(annotated_values(depth - 1))
    if form == "tuple":
        items = (value, *draw(st.lists(st.one_of(*SCALARS.values()), max_size=6)))
        return (Any, items, refused) if annotation is Any else (tuple[annotation, Any], (value, items[1:]), refused)
    if form == "extra item":
        return TypedDict("Open", {"count": int}, extra_items=annotation), {"count": 1, "more": value}, refused
    if form == "optional":
        return annotation | None, value, refused
    if form == "field":
        assume("Rejected" not in repr(annotation))  # A dataclass cannot have a union of models.
        return (record := make_dataclass("Record", [("field", annotation)])), record(value), refused
    if form == "dict":
        key_type, key = draw(st.sampled_from(KEYS[:4]))
        return dict[key_type if declared is cls else Any, annotation], {key: value}, refused
    others = draw(st.lists(st.one_of(*SCALARS.values()), max_size=6)) if annotation is Any else [value] * 5
    return list[annotation], [value, *others], refused


@settings(
    max_examples=long_runs.size(50, 400),
    derandomize=True,
    database=None,
    suppress_health_check=list(HealthCheck),
)
@given(annotated_values())
def test_a_value_keeps_its_meaning_or_is_refused_on_every_way(call_of, caplog, drawn_value):
    annotation, value, refused = drawn_value
    call = call_of({"first": (annotation, value)})
    for way in OF_ARGUMENTS + OF_RESULTS:
        caplog.clear()
        try:
            outcome = call.outcome(way)
        except PostroomError as error:
            outcome = str(error)
        if way in refused:
            assert any(f"would {words}" in outcome for words in ("be read as", "change", "be dropped")), way
        else:
            assert (outcome, caplog.text) == (described(call.values), ""), way
        assert call.runs == (way in OF_RESULTS), way


@pytest.mark.parametrize(("annotation", "value"), [*OF_TYPING, (Any, [(7, "news"), (NOW, {1: (Decimal(2),)})])])
def test_the_forms_of_typing_arrive_on_every_way(call_of, annotation, value):
    call = call_of({"first": (annotation, value)})
    ways = OF_ARGUMENTS + OF_RESULTS
    assert {way: call.outcome(way) for way in ways} == dict.fromkeys(ways, described(call.values))
