"""Secrets arrive, and their plain text is stored nowhere."""

from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any
from uuid import UUID

import msgspec
import pydantic
import pytest
import sentry_sdk
from cryptography.fernet import Fernet
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, RootModel, SecretBytes, SecretStr, field_serializer

from postroom import NeedsNewerCode, Run, Secret, flow, job, notify_flow
from postroom.base.wire.codec import BadBody, Codec
from postroom.base.wire.encryption import MARKER, masked_json
from postroom.base.wire.pydantic_types import arguments_type
from postroom.base.wire.values import ANY, ValueType
from postroom.errors import SettingsError, WrongPayload

pytestmark = pytest.mark.usefixtures("own_registry")

KEY, OTHER_KEY = (Fernet.generate_key().decode() for _ in range(2))
PLAIN = "blue-teapot-7"
VARIABLE = "POSTROOM_ENCRYPTION_KEYS"


@pytest.fixture(autouse=True)
def key(monkeypatch):
    monkeypatch.setenv(VARIABLE, KEY)


class Account(BaseModel):
    email: str
    password: SecretStr


class Strict(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True)
    since: date
    ports: dict[int, tuple[int, int]]
    token: Annotated[SecretStr, Field(alias="apiToken", min_length=12)]


class Revealing(BaseModel):
    """The usual way to get a secret through a queue that knows none."""

    password: SecretStr

    @field_serializer("password")
    def reveal(self, password):
        return password.get_secret_value()


class Computing(BaseModel):
    key: SecretStr

    @pydantic.computed_field
    @property
    def header(self) -> str:
        return f"Bearer {self.key.get_secret_value()}"


class Ours(BaseModel):
    token: Secret | None = None


@dataclass
class Login:
    user: str
    token: Secret


@dataclass
class Mixed:
    account: Account
    pin: SecretStr


class Request(BaseModel, frozen=True):
    account: UUID | str
    headers: dict[str, str | SecretStr]
    extra: Any = None


class Hook(msgspec.Struct):
    tokens: dict[int, Secret]


ACCOUNT = Account(email="ada@example.com", password=PLAIN)
VALUES = [
    (Secret, Secret(PLAIN)),
    (Secret | None, Secret(PLAIN)),
    (SecretStr, SecretStr(PLAIN)),
    (SecretBytes, SecretBytes(b"\xff" + PLAIN.encode())),
    (list[SecretStr], [SecretStr(PLAIN), SecretStr("")]),
    (Account, ACCOUNT),
    (dict[str, list[Account]], {"team": [ACCOUNT]}),
    (Strict, Strict(since=date(2027, 1, 1), ports={1: (2, 3)}, apiToken=SecretStr(PLAIN))),
    (Revealing, Revealing(password=PLAIN)),
    (RootModel[list[SecretStr]], RootModel[list[SecretStr]]([PLAIN])),
    (Computing, Computing(key=PLAIN)),
    (Ours, Ours(token=PLAIN)),
    (Login, Login("ada", Secret(PLAIN))),
    (Mixed, Mixed(ACCOUNT, SecretStr(PLAIN))),
    (Hook, Hook({7: Secret(PLAIN)})),
    (Request, Request(account=UUID(int=1), headers={"Accept": "text/csv", "Authorization": SecretStr(PLAIN)})),
    (tuple[Request, SecretStr], (Request(account=UUID(int=1), headers={}), SecretStr(PLAIN))),
    (tuple[Request, SecretBytes], (Request(account=UUID(int=1), headers={}), SecretBytes(b"\xff"))),
    (Request, Request(account=UUID(int=1), headers={}, extra=[SecretStr(PLAIN)])),
    (tuple[Hook, SecretStr], (Hook({}), SecretStr(PLAIN))),
    (tuple[Any, Secret], (Secret(PLAIN), Secret(PLAIN))),
    (Any, Secret(PLAIN)),
    (dict[str, Any], {"password": SecretStr(PLAIN)}),
]
if hasattr(pydantic, "Secret"):
    VALUES.append((pydantic.Secret[list[str]], pydantic.Secret[list[str]]([PLAIN])))


@pytest.mark.parametrize(("annotation", "value"), VALUES, ids=lambda part: getattr(part, "__name__", ""))
def test_a_secret_arrives_as_a_payload_an_argument_and_a_result(annotation, value):
    payload, arguments = Codec(annotation), Codec(arguments_type("call", {"value": annotation}))
    stored = ValueType(annotation).store(value, 1 << 20)
    bodies = payload.encode("q", value), arguments.encode("q", {"value": value}), stored.body
    assert [body for body in bodies if PLAIN.encode() in body or MARKER not in body] == []
    assert payload.decode(bodies[0]) == value
    assert arguments.decode(bodies[1]) == {"value": value}
    assert ValueType(annotation).decode(stored.body, stored.shape) == value


@pytest.mark.parametrize(
    ("annotation", "given_value", "arriving"),
    [
        (Secret, PLAIN, Secret(PLAIN)),
        (SecretStr, PLAIN, SecretStr(PLAIN)),
        (SecretStr, Secret(PLAIN), SecretStr(PLAIN)),
        (Account, {"email": "ada@example.com", "password": PLAIN}, ACCOUNT),
        (Login, {"user": "ada", "token": PLAIN}, Login("ada", Secret(PLAIN))),
    ],
)
def test_a_plain_value_for_a_secret_is_encrypted_too(annotation, given_value, arriving):
    codec = Codec(arguments_type("call", {"value": annotation}))
    body = codec.encode("q", {"value": given_value})
    assert PLAIN.encode() not in body
    assert codec.decode(body) == {"value": arriving}


@pytest.mark.medium
@settings(derandomize=True, max_examples=60, deadline=None)
@given(st.text(st.characters(codec="utf-8")), st.text(st.characters(codec="utf-8")))
def test_any_text_arrives_beside_any_other(name, password):
    codec = Codec(Login)
    for user in (name, f'{{"postroom-secret":"{name}"}}'):
        body = codec.encode("q", Login(user, Secret(password)))
        assert codec.decode(body) == Login(user, Secret(password))
        assert msgspec.json.decode(masked_json(body)) == {"user": user, "token": "**********"}


def test_a_token_never_becomes_plain_text():
    token = msgspec.json.decode(ANY.store(Secret(PLAIN), 1000).body)
    for annotation, value in ((Login, {"user": token, "token": "x"}), (str, token), (dict[str, str], {"a": token})):
        with pytest.raises(WrongPayload):
            Codec(annotation).encode("q", value)


class Faulty(BaseModel):
    token: SecretStr

    @pydantic.model_validator(mode="before")
    @classmethod
    def look_up(cls, data):
        return data["region"]


class Longer(BaseModel):
    token: SecretStr = Field(min_length=50)


class Unprotected(BaseModel):
    token: str = Field(alias="apiToken")
    other: SecretStr | None = None


@pytest.mark.parametrize("annotation", [Login, Account, Faulty, Longer, Unprotected])
def test_sentry_finds_no_decrypted_value_in_the_frames_of_an_error(annotation):
    body = ANY.store({"token": SecretStr(PLAIN)}, 1000).body
    with pytest.raises((BadBody, KeyError)) as refusal:
        Codec(annotation).decode(body)
    report, _ = sentry_sdk.utils.event_from_exception(refusal.value)
    assert "'vars'" in repr(report)
    assert PLAIN not in repr(report)


def test_a_cut_off_token_is_masked():
    body = Codec(Login).encode("q", Login("ada", Secret(PLAIN)))
    assert masked_json(body[:60]) == b'{"user":"ada","token":"**********"'


def test_keys_rotate_and_an_event_waits_for_its_key(monkeypatch):
    codec = Codec(Account)
    body = codec.encode("q", ACCOUNT)
    monkeypatch.setenv(VARIABLE, f"{OTHER_KEY}, {KEY}")
    assert codec.decode(body) == ACCOUNT
    newer = codec.encode("q", ACCOUNT)
    for keys in (KEY, ""):
        monkeypatch.setenv(VARIABLE, keys)
        with pytest.raises(NeedsNewerCode, match="encryption_keys"):
            codec.decode(newer)


def test_a_wrong_key_is_refused_without_being_shown(monkeypatch):
    monkeypatch.setenv(VARIABLE, "hunter2")
    with pytest.raises(SettingsError, match="must be Fernet keys") as refusal:
        Codec(Secret).encode("q", Secret(PLAIN))
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [*VALUES, (Secret, PLAIN), (SecretStr, PLAIN), (list[Account], [{"email": "ada", "password": PLAIN}])],
    ids=lambda part: getattr(part, "__name__", ""),
)
def test_without_a_key_a_secret_is_refused(monkeypatch, annotation, value):
    monkeypatch.delenv(VARIABLE)
    with pytest.raises(WrongPayload, match="encryption_keys"):
        Codec(annotation).encode("q", value)
    with pytest.raises(WrongPayload, match="encryption_keys"):
        Codec(arguments_type("call", {"value": annotation})).encode("q", {"value": value})
    stored = ValueType(annotation).store(value, 1 << 20)
    assert stored.body == b"null"
    assert "encryption_keys" in stored.problem


def test_without_a_key_a_call_that_stores_no_secret_is_accepted(postroom, monkeypatch):
    monkeypatch.delenv(VARIABLE)

    @job(keep_results=60)
    def connect(ours: Ours) -> bool:
        return ours.token is None

    assert connect.result(connect.enqueue(Ours()))


class Moving(BaseModel):
    password: SecretStr

    @pydantic.model_serializer
    def nest(self):
        return {"login": {"password": self.password.get_secret_value()}}

    @pydantic.model_validator(mode="before")
    @classmethod
    def flatten(cls, data):
        return data.get("login", data)


@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (Account, ACCOUNT.model_dump(mode="json"), "as asterisks"),
        (Account, Account.model_validate_json(ACCOUNT.model_dump_json()), "as asterisks"),
        (Moving, Moving(password=PLAIN), "reveals a secret"),
    ],
)
def test_a_secret_that_would_be_lost_or_revealed_is_refused(annotation, value, reason):
    with pytest.raises(WrongPayload, match=reason):
        Codec(annotation).encode("q", value)


def test_a_result_that_does_not_fit_its_annotation_leaves_no_secret():
    stored = ValueType(Account).store({"password": PLAIN}, 1000)
    assert (stored.body, bool(stored.problem)) == (b"null", True)


def test_what_earlier_releases_stored_without_a_key_is_read(monkeypatch):
    monkeypatch.delenv(VARIABLE)
    codec = Codec(Account)
    assert codec.decode(b'{"email":"ada@example.com","password":"%b"}' % PLAIN.encode()) == ACCOUNT
    masked = ACCOUNT.model_dump_json().encode()
    account = codec.decode(masked)
    assert codec.encode("q", account) == masked  # A flow may pass it to a step that never reads it.
    with pytest.raises(SettingsError, match="stored as asterisks"):
        account.password.get_secret_value()


def test_without_a_key_a_step_in_the_flows_own_process_takes_a_secret(postroom, monkeypatch):
    monkeypatch.delenv(VARIABLE)

    def measure(account: Account) -> int:
        return len(account.password.get_secret_value())

    @flow
    def onboard(run: Run) -> int:
        return run.step(measure, ACCOUNT)

    assert onboard.result(onboard.enqueue()) == len(PLAIN)


def new_account() -> Account:
    return ACCOUNT


def untyped(secret):
    return {"since": date(2027, 1, 1), "secret": secret}


def reverse(account: Account) -> SecretStr:
    return SecretStr(account.password.get_secret_value()[::-1])


def test_secrets_pass_through_a_flow(postroom):
    @flow
    def onboard(run: Run, token: Secret) -> list[Secret]:
        account = run.step(new_account)
        (reversed_password,) = run.each(reverse, [account])
        (passed,) = run.each(untyped, [token])
        notified = run.wait_for("code")
        return [account.password, reversed_password, passed["secret"], notified]

    flow_id = onboard.enqueue("a")
    notify_flow(onboard, flow_id, "code", Secret("b"))
    assert onboard.result(flow_id) == [Secret(PLAIN), Secret(PLAIN[::-1]), Secret("a"), Secret("b")]
    assert onboard.status(flow_id).result == ["**********"] * 4


def test_a_plain_value_for_a_parallel_step_is_encrypted(postroom):
    @flow
    def onboard(run: Run) -> list[SecretStr]:
        return run.each(reverse, [{"email": "ada@example.com", "password": PLAIN}])

    assert onboard.result(onboard.enqueue()) == [SecretStr(PLAIN[::-1])]
    assert PLAIN not in repr(postroom.published("onboard.steps"))
