"""How often an event is retried depends on what its worker raised."""

from typing import Any

import pytest

from postroom import Queue, Retry, RetryRule, assign_queue, current_event, queue_json_publish
from postroom.errors import DeclarationError
from postroom.testing.room import Room

pytestmark = pytest.mark.usefixtures("own_registry")


class Busy(ConnectionError): ...


RULES = {ConnectionError: RetryRule(max_attempts=5, backoff=0), ValueError: RetryRule(max_attempts=1)}


@pytest.mark.parametrize(
    ("error", "attempts"),
    [(ConnectionError(), 5), (Busy(), 5), (ValueError("no such address"), 1), (UnicodeError(), 1), (KeyError(), 3)],
)
def test_the_rule_of_the_nearest_exception_class_applies(postroom: Room, error: Exception, attempts: int) -> None:
    mails = Queue("mails", str, max_attempts=3)
    seen = []

    @assign_queue(mails, retry_rules=RULES)
    def send(mail: str) -> None:
        seen.append(mail)
        raise error

    queue_json_publish(mails, "hello")
    drained = postroom.drain(raises=False)
    assert (len(seen), drained.buried) == (attempts, 1)


def test_an_event_is_dropped_after_certain_exceptions(postroom: Room) -> None:
    @assign_queue("mails", retry_rules={LookupError: RetryRule(drop=True)})
    def send(mail: str) -> None:
        raise KeyError(mail)

    queue_json_publish("mails", "hello")
    drained = postroom.drain()
    assert (drained.dropped, drained.buried) == (1, 0)


def test_max_attempts_of_retry_overrides_the_queue(postroom: Room) -> None:
    """Its own number of attempts holds, not that of the queue."""
    mails = Queue("mails", str, max_attempts=2)
    seen = []

    @assign_queue(mails)
    def send(mail: str) -> None:
        seen.append(current_event().attempt)
        raise Retry("the server asks for a pause", after=60, max_attempts=4)

    queue_json_publish(mails, "hello")
    drained = postroom.drain()
    assert (seen, drained.retried, drained.buried) == ([1, 2, 3, 4], 4, 1)
    with pytest.raises(ValueError, match="it must be at least 1"):
        Retry(after=1, max_attempts=0)


def test_a_subclass_of_retry_needs_to_set_only_after(postroom: Room) -> None:
    """It need not know what other arguments there are."""

    class Later(Retry):
        def __init__(self) -> None:
            Exception.__init__(self, "later")
            self.after = 60

    tries = []

    @assign_queue("mails")
    def send(mail: str) -> None:
        tries.append(mail)
        if len(tries) < 3:
            raise Later

    queue_json_publish("mails", "hello")
    drained = postroom.drain()
    assert (drained.retried, drained.done) == (2, 1)


@pytest.mark.parametrize(
    ("rules", "says"),
    [
        ({ValueError: 3}, "write {ValueError: RetryRule(max_attempts=1)}"),
        ([RetryRule(max_attempts=1)], "write {ValueError: RetryRule(max_attempts=1)}"),
        ({"ValueError": RetryRule()}, "write {ValueError: RetryRule(max_attempts=1)}"),
        ({ValueError: RetryRule(max_attempts=0)}, "max_attempts after ValueError is 0, it must be at least 1"),
        ({ValueError: RetryRule(3, drop=True)}, "dropped after ValueError, so leave out max_attempts and backoff"),
        ({ValueError: RetryRule(backoff=-1)}, "backoff after ValueError is -1; give 0 to 31536000 seconds"),
    ],
)
def test_invalid_retry_rules_are_refused(rules: Any, says: str) -> None:
    with pytest.raises(DeclarationError, match=says.replace("(", r"\(").replace(")", r"\)")):

        @assign_queue("mails", retry_rules=rules)
        def send(mail: str) -> None: ...
