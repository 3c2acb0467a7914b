"""An extension that is written against the protocol alone, and when the built-in ones are loaded."""

import inspect
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import pytest

from postroom import Drop, Queue, assign_queue, cancel_event, queue_json_publish
from postroom.core.runtime import runtime
from postroom.core.runtime.extension import Extension
from postroom.testing.room import Room

tenant: ContextVar[str] = ContextVar("tenant")


class AttemptsByTenant(Extension):
    """Carries the tenant from the publisher to the worker, and counts attempts and dead letters for each."""

    def __init__(self) -> None:
        self.attempts, self.failures, self.dead, self.cancelled = Counter(), Counter(), Counter(), Counter()
        self.wrapped = []

    @contextmanager
    def around_publish(self, queue, messages) -> Iterator[None]:
        for message in messages:
            message.headers["tenant"] = tenant.get()
        yield

    def admit(self, queue, message) -> None:
        if message.headers["tenant"] == "suspended":
            raise Drop("the tenant is suspended")

    def wrap(self, queue, handler):
        self.wrapped.append(queue)

        def count(attempt):
            self.attempts.update(event.headers["tenant"] for event in attempt.events)
            return handler(attempt)

        async def count_async(attempt):
            return await count(attempt)

        return count_async if inspect.iscoroutinefunction(handler) else count

    def on_failure(self, queue, message, error, failed) -> None:
        self.failures[message.headers["tenant"], type(error).__name__] += 1

    def on_ended(self, ending) -> None:
        if ending.is_burial:
            self.dead[ending.message.headers["tenant"]] += 1

    def cancel(self, request, proceed):
        cancelled = proceed()
        self.cancelled[tenant.get()] += bool(cancelled)
        return cancelled


@pytest.mark.parametrize("is_async", [False, True])
def test_an_extension_counts_the_attempts_of_each_tenant(postroom: Room, is_async: bool) -> None:
    runtime.current().extensions.install(extension := AttemptsByTenant())
    reports = Queue("reports", int, max_attempts=3)

    def render(pages: int) -> None:
        if pages < 0:
            raise ValueError(pages)

    async def render_async(pages: int) -> None:
        render(pages)

    assign_queue(reports)(render_async if is_async else render)
    for name, pages in (("ada", 1), ("ada", 2), ("suspended", 1), ("bob", -1)):
        tenant.set(name)
        queue_json_publish(reports, pages)
    assert cancel_event(reports, queue_json_publish(reports, 3))
    postroom.drain(raises=False)
    assert extension.attempts == {"ada": 2, "bob": 3}
    assert extension.failures == {("bob", "ValueError"): 3, ("suspended", "Drop"): 1}
    assert (extension.dead, extension.cancelled) == ({"bob": 1}, {"bob": 1})
    assert extension.wrapped == ["reports"]


def test_a_swapped_runtime_takes_its_declarations_settings_and_extensions_with_it() -> None:
    outer = runtime.swap(runtime.current().copy())
    Queue("only_inside")
    runtime.override(namespace="inside")
    runtime.current().extensions.install(extension := AttemptsByTenant())
    inner = runtime.swap(outer)
    assert ("only_inside" in inner.registry.queues, "only_inside" in outer.registry.queues) == (True, False)
    assert (inner.configuration.settings().namespace, runtime.settings().namespace) == ("inside", None)
    assert extension not in outer.extensions.installed


@pytest.mark.medium
def test_a_plain_worker_imports_no_built_in_extension() -> None:
    program = """
import sys
import postroom
from postroom.testing.room import open_room
postroom.assign_queue("plain")(lambda event: None)
with open_room() as room:
    postroom.queue_json_publish("plain", 1)
    assert room.drain().done == 1
print([name for name in sys.modules if name.startswith("postroom.extensions.")])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout == "[]\n", done.stderr
