"""However a job is called, its arguments arrive with the same values and types, or are always refused."""

import enum
import logging
import random
import sys
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Literal
from uuid import UUID, uuid4

import msgspec
import pytest
from cryptography.fernet import Fernet
from pydantic import BaseModel, HttpUrl, SecretStr, field_validator

from postroom import Schedules, Secret, flow, job, notify_flow, queue_json_publish
from postroom.base.wire.codec import encode_custom_value
from postroom.base.wire.message import Message
from postroom.base.wire.round_trip.changes import warn_once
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
    if isinstance(value, frozenset):  # A flow gets a subclass with a fixed order.
        return frozenset(map(described, value))
    if isinstance(value, dict):
        return {described(key): described(item) for key, item in value.items()}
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

    def notification(self):
        waiting = flow("outer")(lambda run: arrived.append({"first": run.wait_for("news")}))
        notify_flow(waiting, waiting.enqueue(), "news", self.values["first"])

    def outcome(self, way):
        """Returns what has arrived, or the words of the refusal."""
        registry = runtime.current().registry
        registry.queues.clear()
        registry.assignments.clear()
        arrived.clear()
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


class Reviewer(BaseModel):
    by: str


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


UNFAITHFUL = {
    "other class": [(Approved, Reviewer(by="ada")), (Payment, make_dataclass("Row", ["order"])(7))],
    "tidying": [(Recipients, Recipients()), (Recipients, Recipients(greeting="", users=[7, 15]))],
    "fresh": [(Stamped, Stamped()), (list[Stamped], [Stamped()] * 50)],
    "scalar union": [(Reference, Reference(target=Path("a"))), (Filter, Filter(account=str(uuid4()), since=NOW))],
    "subclass": [(Payment, Declined(7, "no funds")), (Review, Review(verdict=Limited(by="ada", limit=3)))],
    "union": [(Approved | Rejected, Rejected(by="ada")), (Review, Review(verdict=Rejected(by="ada")))],
    "validator": [(Price, Price(cents=5)), (Weight, Weight(2))],
}
OF_ARGUMENTS = ["enqueue", "enqueue_many", "job_as_step", "schedule", "parallel_step", "flow_arguments"]
OF_STEPS = ["step_result", "parallel_result", "result_of_job_as_step", "child_result"]
OF_RESULTS = ["job_result", "flow_result"]
VERDICTS = {  # for arguments, for the results of steps, and for other results
    "other class": ({"warned"}, {"warned"}, {"warned"}),
    "tidying": ({"warned"}, {"warned"}, {"warned"}),
    "fresh": ({"warned"}, {"warned"}, {"warned"}),
    "scalar union": ({"warned"}, {"same"}, {"same"}),
    "subclass": ({"warned"}, {"same"}, {"same", "warned"}),
    "union": ({"refused"}, {"same"}, {"same"}),
    "validator": ({"refused"}, {"refused"}, {"refused"}),
}


def nested(chance, annotation, value):
    for _ in range(chance.randrange(3)):
        key_type, key = chance.choice(KEYS)
        other_type, other = chance.choice(LEAVES)
        forms = [
            (list[annotation], [value, value]),
            (annotation | None, value),
            (dict[key_type, annotation], {key: value}),
            (tuple[other_type, annotation], (other, value)),
        ]
        annotation, value = chance.choice(forms)
    return annotation, value


def verdict(call, way, caplog):
    warn_once.cache_clear()
    caplog.clear()
    try:
        outcome = call.outcome(way)
        if outcome == described(call.values):
            return "same" if not warnings_in(caplog) else "warned without a reason"
    except PostroomError as error:
        outcome = str(error)
    if isinstance(outcome, str):
        return "refused" if "would be read as" in outcome or "would change" in outcome else outcome
    warnings = warnings_in(caplog)
    return "warned" if warnings and all(" at `$" in warning for warning in warnings) else f"changed: {warnings}"


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("seed", [*range(4), *SLOW_SEEDS])
@pytest.mark.parametrize("kind", UNFAITHFUL)
def test_no_value_changes_in_silence_on_any_way(call_of, caplog, kind, seed):
    call = call_of({"first": nested(random.Random(seed), *UNFAITHFUL[kind][seed % 2])})
    of_arguments, of_steps, of_results = VERDICTS[kind]
    expected = {
        **dict.fromkeys(OF_ARGUMENTS, of_arguments),
        **dict.fromkeys(OF_STEPS, of_steps),
        **dict.fromkeys(OF_RESULTS, of_results),
        "notification": ("warned",),
    }
    verdicts = {way: verdict(call, way, caplog) for way in expected}
    assert {way: found for way, found in verdicts.items() if found not in expected[way]} == {}, call.annotations
