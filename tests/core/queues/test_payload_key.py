"""What can be a key, and that a consumer reads from a stored payload the key that a publisher computes."""

import enum
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from typing import Any, Literal, NamedTuple, NewType
from uuid import UUID

import msgspec
import pytest
from cryptography.fernet import Fernet
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from pydantic import AwareDatetime, BaseModel, Field, HttpUrl, SecretBytes, SecretStr, field_validator

from postroom import Queue, Run, Secret, assign_queue, current_event, flow, job
from postroom.base.policy.key_rules import unique_key
from postroom.base.wire import headers as h
from postroom.base.wire.message import Content
from postroom.core.publish.messages import NO_OPTIONS, message_of
from postroom.core.queues.registry import find_assignment
from postroom.core.runtime import runtime
from postroom.errors import DeclarationError, WrongPayload
from postroom.extensions.calls.definition import definition_of

OLD, NEW = (Fernet.generate_key().decode() for _ in range(2))
VARIABLE = "POSTROOM_ENCRYPTION_KEYS"
PLAIN = "blue-teapot-7"
ID = UUID("0a1b2c3d-0000-4000-8000-00000000abcd")
KEY_HEADERS = (h.KEY, h.FAIR_KEY, h.LIMIT_KEY, h.UNIQUE_BY, h.UNIQUE_KEY)


@pytest.fixture(autouse=True)
def encryption_key(monkeypatch):
    monkeypatch.setenv(VARIABLE, OLD)


class Region(enum.Enum):
    EU = "eu"
    US = 2


class Plan(str, enum.Enum):  # noqa: UP042
    FREE = "free"
    PAID = "paid"


class Place(NamedTuple):
    tenant: UUID
    since: datetime


@dataclass
class Address:
    town: str


def forget_declarations():
    runtime.current().registry.queues.clear()
    runtime.current().registry.assignments.clear()


def declare(annotation, default=7, **options):
    """Declares a job, or deploys it again with other options."""
    forget_declarations()

    def sync(key, shop=default): ...

    sync.__annotations__ = {"key": annotation, "shop": type(default)}
    return job(**options)(sync)


def message(function, *arguments):
    definition = definition_of(function)
    return definition.message(definition.content(arguments, {}), NO_OPTIONS)


def keys_in(headers):
    return {name: headers[name] for name in KEY_HEADERS if name in headers}


def rules_of(function):
    return find_assignment(function.queue.name).key_rules


def read_keys(function, stored):
    """Returns the keys that a worker with this declaration gives to a waiting event."""
    rules = rules_of(function)
    return keys_in(
        rules.with_keys(stored.headers, stored.body) if rules.lacks_keys(stored.headers) else stored.headers
    )


def key(annotation, value, by="key"):
    return message(declare(annotation, order_by=by), value).headers[h.KEY]


ZONES = st.sampled_from([UTC, timezone(timedelta(hours=2))])
MOMENTS = st.datetimes(datetime(1900, 1, 1), datetime(2200, 1, 1), timezones=ZONES)
UUIDS = st.uuids() | st.uuids().map(lambda value: value.hex.upper())
TEXTS = st.text(min_size=1, max_size=5) | st.just("ä" * 200)
ARGUMENTS = [
    (str, TEXTS),
    (int | str | None, st.integers() | TEXTS),
    (bool, st.booleans()),
    (Literal["a", "b"], st.sampled_from(["a", "b"])),
    (Literal[1, 2], st.sampled_from([1, 2])),
    (NewType("Tenant", UUID), UUIDS),
    (UUID | None, UUIDS),
    (enum.Enum("Size", "S M"), st.sampled_from([1, 2])),
    (Plan, st.sampled_from(Plan)),
    (date, st.dates()),
    (datetime, MOMENTS | MOMENTS.map(datetime.isoformat)),
    (AwareDatetime, MOMENTS),
    (time, st.times()),
    (timedelta, st.timedeltas(timedelta(0), timedelta(days=900))),
    (Decimal, st.decimals(allow_nan=False, places=2) | st.integers()),
    (PurePosixPath, st.just(PurePosixPath("a/b"))),
    (HttpUrl, st.just(HttpUrl("https://example.com"))),
    (tuple[UUID, int | None], st.tuples(UUIDS, st.none() | st.integers())),
    (list[datetime], st.lists(MOMENTS, max_size=3)),
    (Place, st.builds(Place, st.uuids(), MOMENTS)),
    (Secret, TEXTS | TEXTS.map(Secret)),
    (SecretStr, TEXTS.map(SecretStr)),
    (SecretBytes, st.just(SecretBytes(b"\xff"))),
    (Any, st.uuids() | MOMENTS | TEXTS.map(Secret)),
]
OPTIONS = [
    lambda by: {"order_by": by},
    lambda by: {"fair_by": by},
    lambda by: {"limit": 2, "limit_by": by},
    lambda by: {"unique_by": by},
    lambda by: {"unique_by": by, "limit": 2, "limit_by": "shop"},
]


@pytest.mark.parametrize(("annotation", "values"), ARGUMENTS, ids=[str(pair[0]) for pair in ARGUMENTS])
@settings(max_examples=10, deadline=None, phases=[Phase.generate])
@given(data=st.data())
def test_a_waiting_job_gets_the_keys_of_a_new_one(annotation, values, data):
    value = data.draw(values)
    options = data.draw(st.sampled_from(OPTIONS))(data.draw(st.sampled_from(["key", ("shop", "key")])))
    stored = message(declare(annotation), value)
    keyed = declare(annotation, **options)
    assert read_keys(keyed, stored) == keys_in(message(keyed, value).headers)


@pytest.mark.parametrize(
    ("annotation", "value", "text"),
    [
        (str, "ä", "ä"),
        (int, 7, "7"),
        (Plan, Plan.PAID, "Plan.PAID"),  # as in release 0.5
        (UUID, ID.hex.upper(), str(ID)),
        (date, date(2030, 1, 2), "2030-01-02"),
        (datetime, "2030-01-02T02:00:00+02:00", "2030-01-02T00:00:00Z"),
        (Decimal, Decimal("1.50"), "1.5"),
        (bool, True, "true"),
    ],
)
def test_a_key_has_a_fixed_text_for_each_type(annotation, value, text):
    assert key(annotation, value) == text


def test_a_function_may_return_any_key():
    returned = (Region.EU, Region.US, ID, IPv4Address("192.0.2.1"), None)
    assert key(int, 1, lambda call: returned) == f'["eu","2","{ID}","192.0.2.1",null]'
    assert key(int, 1, lambda call: ("a,b", "c")) != key(int, 1, lambda call: ("a", "b,c"))
    assert key(str, "a", lambda call: (call["shop"], call["key"])) == key(str, "a", ("shop", "key"))


@pytest.mark.parametrize("annotation", [float, dict[str, int], set[int], Address, Address | None, tuple[int, float]])
def test_a_type_that_is_never_a_key_is_refused_at_the_declaration(annotation):
    with pytest.raises(DeclarationError, match=r"'sync': fair_by names 'key', which is of type .*give a function"):
        declare(annotation, fair_by=("shop", "key"))


class Renamed(msgspec.Struct, rename="camel", omit_defaults=True):
    tenant_id: UUID
    plan: Plan = Plan.FREE


class Aliased(BaseModel):
    tenant_id: UUID = Field(alias="tenantId")
    plan: Plan = Plan.FREE


@pytest.mark.parametrize("payload", [Renamed, Aliased])
def test_a_stored_payload_may_have_other_names_and_lack_defaults(payload):
    queue = Queue("tenants", payload, order_by=("tenant_id", "plan"))
    assign_queue(queue)(lambda event: None)
    body = queue.encode({"tenantId": ID})
    published = message_of(queue, Content(body))
    assert find_assignment("tenants").key_rules.with_keys({}, body) == published.headers


def test_a_publisher_reads_the_key_after_validation():
    class Signup(BaseModel):
        email: str
        lower = field_validator("email")(lambda email: email.lower())

    queue = Queue("signups", Signup, order_by="email")
    assert message_of(queue, Content(queue.encode({"email": "Ada@X"}))).headers == {
        h.KEY: "ada@x",
        h.ORDER_BY: "email",
    }


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"limit": 1, "limit_by": "shop"}, {"unique_by": "key"}),
        ({"unique_by": "shop"}, {"unique_by": "key"}),
        ({"unique_by": "key"}, {"unique_by": "key", "limit": 1, "limit_by": "shop"}),
        ({"unique_by": "key"}, {"limit": 1, "limit_by": "shop"}),
        ({"unique_by": "shop", "limit": 2, "limit_by": "shop"}, {"unique_by": "key"}),
    ],
)
def test_the_key_of_an_earlier_option_merges_nothing(before, after):
    stored = message(declare(int, **before), 1)
    keyed = declare(int, **after)
    assert read_keys(keyed, stored) == keys_in(message(keyed, 1).headers)


@pytest.mark.parametrize("earlier_key", ["shop", ("key", "shop"), lambda call: "computed"])
@pytest.mark.parametrize("option", ["order_by", "limit_by", "fair_by"])
def test_a_changed_key_applies_to_the_calls_of_the_earlier_release(option, earlier_key):
    stored = message(declare(int, limit=1, **{option: earlier_key}), 41)
    keyed = declare(int, limit=1, **{option: "key"})
    current = message(keyed, 41)
    assert read_keys(keyed, stored) == keys_in(current.headers)
    assert not rules_of(keyed).lacks_keys(current.headers)


def test_a_key_that_does_not_name_its_fields_is_kept():
    assert not rules_of(declare(int, order_by="key")).lacks_keys({h.KEY: "from another program"})


def test_an_older_version_of_the_payload_is_not_merged():
    stored = message(declare(int), 1)
    keyed = declare(int, unique_by="shop", version=2, upgrade=lambda data, version: data)
    assert unique_key(read_keys(keyed, stored)) is None


def test_a_request_gets_no_place_in_a_new_order():
    rules = rules_of(declare(int, order_by="key"))
    assert rules.lacks_keys({})
    assert not rules.lacks_keys({h.REPLY_TO: "caller"})


def test_a_new_unique_key_merges_the_waiting_jobs_of_its_own_job(postroom):
    ran = []

    def deploy(**options):
        forget_declarations()
        shared = Queue("search")

        @job(queue=shared, **options)
        def reindex(page: UUID, text: str) -> None:
            ran.append(text)

        @job(queue=shared)
        def count(page: UUID) -> None:
            ran.append("counted")

        return reindex, count

    reindex, count = deploy()
    for text in ("first", "second"):
        reindex.enqueue(ID, text)
        count.enqueue(ID)
    reindex, _ = deploy(unique_by="page")
    reindex.enqueue(ID, "third")
    postroom.drain()
    assert sorted(ran) == ["counted", "counted", "third"]


def test_a_new_order_holds_for_waiting_jobs_through_all_their_attempts(postroom):
    booked = []

    def deploy(**options):
        forget_declarations()

        @job(max_attempts=20, backoff=600, **options)
        def book(account: UUID, change: str) -> None:
            if change == "deposit" and current_event().attempt < 20:
                raise ConnectionError("the bank is down")
            booked.append(change)

        return book

    deploy().enqueue(ID, "deposit")
    deploy(order_by="account").enqueue(ID, "withdrawal")
    postroom.drain(raises=False)
    assert booked == ["deposit", "withdrawal"]


def test_the_only_parameter_of_a_flow_is_its_key():
    def deploy(**options):
        forget_declarations()

        @flow(**options)
        def onboard(run: Run, tenant: UUID) -> None: ...

        return onboard

    stored = message(deploy(), ID)
    keyed = deploy(fair_by="tenant")
    assert read_keys(keyed, stored) == keys_in(message(keyed, ID).headers) == {h.FAIR_KEY: str(ID)}


@pytest.mark.parametrize("annotation", [Secret, SecretStr])
@pytest.mark.parametrize(
    "by",
    [
        "key",
        ("shop", "key"),
        lambda call: call["key"],
        lambda call: call["key"].get_secret_value(),
        lambda call: f"{call['shop']}/{call['key'].get_secret_value()[5:].upper()}",
    ],
)
def test_a_secret_key_tells_secrets_apart_and_does_not_show_them(annotation, by, monkeypatch):
    first = key(annotation, PLAIN, by)
    assert "teapot" not in first.lower()
    assert first == key(annotation, PLAIN, by) != key(annotation, "blue-teapot-8", by)
    monkeypatch.setenv(VARIABLE, NEW)
    assert key(annotation, PLAIN, by)[-32:] != first[-32:]


@pytest.mark.parametrize("annotation", [Secret, SecretStr])
def test_a_key_function_works_beside_a_secret_and_does_not_reveal_it(annotation):
    assert key(annotation, PLAIN, lambda call: call["shop"]) == "7"
    with pytest.raises(WrongPayload, match=r"has the asterisks .* return the secret itself"):
        key(annotation, PLAIN, lambda call: f"token {call['key']}")
    with pytest.raises(WrongPayload, match="is of type set") as refused:
        key(annotation, PLAIN, lambda call: {call["key"].get_secret_value()})
    assert PLAIN not in str(refused.value)


def test_a_secret_default_is_not_among_the_rules():
    assert PLAIN not in str(rules_of(declare(int, Secret(PLAIN), order_by="shop")))


def test_a_secret_key_outlasts_a_rotation(monkeypatch):
    before = key(Secret, PLAIN)
    monkeypatch.setenv(VARIABLE, f"{NEW},{OLD}")
    keyed = declare(Secret, order_by="key")
    stored = message(keyed, PLAIN)
    assert stored.headers[h.KEY] == before
    monkeypatch.setenv(VARIABLE, NEW)
    assert read_keys(keyed, stored) == {h.KEY: key(Secret, PLAIN)} != {h.KEY: before}


@pytest.mark.parametrize("keys", [NEW, ""], ids=["another key", "no key"])
def test_a_secret_that_a_consumer_cannot_read_changes_no_key(keys, monkeypatch):
    keyless = message(declare(Secret), PLAIN)
    keyed = declare(Secret, unique_by="key")
    stored = message(keyed, PLAIN)
    monkeypatch.setenv(VARIABLE, keys)
    assert read_keys(keyed, keyless) == {}
    assert read_keys(keyed, stored) == keys_in(stored.headers)


@pytest.mark.parametrize("limits", [{"rate": "1/s"}, {"limit": 1}])
def test_a_limit_beside_a_unique_key_counts_the_queue_unless_limit_by_names_the_key(limits):
    totals = {f"total_{name}": value for name, value in limits.items()}
    assert rules_of(declare(int, unique_by="key", **limits)) == rules_of(declare(int, unique_by="key", **totals))
    per_key = rules_of(declare(int, unique_by="key", limit_by="key", **limits))
    assert per_key.total is None
    assert not per_key.why_lines_are_needed()
