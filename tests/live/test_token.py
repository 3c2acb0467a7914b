"""Tests the tokens that say which audiences a user may listen to."""

import zlib
from base64 import urlsafe_b64encode

import pytest

from postroom.core.queues.queue import Queue
from postroom.core.runtime import runtime
from postroom.errors import PostroomError
from postroom.live.page import token
from postroom.live.token import BadToken, check, issue, own_audience

SECRET = "a secret of at least 32 characters"


def test_a_token_names_the_user_and_the_audiences() -> None:
    claims = check(SECRET, issue(SECRET, 7, ["user:7", "team:1", "user:7"]))
    assert (claims.user, claims.audiences) == ("7", ("user:7", "team:1"))


def test_the_queues_are_the_third_argument_or_the_fourth(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("POSTROOM_LIVE_SECRET", SECRET)
    kept = runtime.swap(runtime.current().copy())
    notes = Queue("notes")
    tokens = [
        token(7, ["team:1"], [notes]),
        token(7, "team:1", "notes"),
        token(7, ["team:1"], 4e9, [notes]),
        token(7, ["team:1"], publish=notes),
    ]
    runtime.swap(kept)
    assert {check(SECRET, each).queues for each in tokens} == {("notes",)}
    assert {check(SECRET, each).audiences for each in tokens} == {("team:1", own_audience("7"))}
    assert check(SECRET, token(7, ["team:1"], 4e9)).issued == 4e9


@pytest.mark.parametrize("place", [0, 10, -1, -20])
def test_changed_anywhere_it_is_refused(place: int) -> None:
    token = issue(SECRET, 7, ["user:7"])
    changed = token[:place] + ("A" if token[place] != "A" else "B") + (token[place:][1:])
    with pytest.raises(BadToken):
        check(SECRET, changed)


def test_one_of_another_application_is_refused() -> None:
    with pytest.raises(BadToken, match="not signed"):
        check(SECRET, issue("another secret, also of 32 characters", 7, ["user:7"]))


def test_an_expired_one_is_refused() -> None:
    with pytest.raises(BadToken, match="expired"):
        check(SECRET, issue(SECRET, 7, ["user:7"], lifetime=-1))


@pytest.mark.parametrize(
    "token", ["", ".", "a.b", "é.é", "x" * 5000, urlsafe_b64encode(zlib.compress(b"{}")).decode() + "."]
)
def test_nonsense_is_refused(token: str) -> None:
    with pytest.raises(BadToken):
        check(SECRET, token)


def test_hundreds_of_audiences_fit_a_cookie_and_more_are_refused_with_advice() -> None:
    assert len(issue(SECRET, 7, [f"channel:{number}" for number in range(700)])) < 4000
    with pytest.raises(PostroomError, match="larger audiences"):
        issue(SECRET, 7, [f"channel:{number * 7919}" for number in range(5000)])
