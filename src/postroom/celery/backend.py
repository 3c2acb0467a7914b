"""Celery's result backend on the table ``results``: ``result_backend = "postroom://"``."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from inspect import Parameter
from typing import Any, Final

from celery import exceptions, states
from celery.backends.base import KeyValueStoreBackend
from celery.result import AsyncResult
from kombu.utils.encoding import ensure_bytes

from postroom.base.system.annotations import signature
from postroom.errors import BrokerError, PostroomError
from postroom.extend import uncommitted
from postroom.extensions.results import celery_rows
from postroom.extensions.results.argument_hashes import NO_ARGUMENTS, hash_arguments
from postroom.extensions.results.results import DEFAULT_RETENTION
from postroom.extensions.results.states import ResultState

from .chords import Chord
from .django_setup import apply_settings

MIN_POLL_INTERVAL: Final = 0.002
POLL_SHARE: Final = 0.1
"""A waiting caller sleeps for this share of the time that it has waited, but at most for Celery's ``interval``."""

Meta = dict[str, Any]
Callback = Callable[..., object] | None


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    """Stores the states and results of tasks, and counts the header tasks of chords. As in Celery's backend for
    Redis, nothing overwrites a success."""

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        conf = self.app.conf
        self._failure_expires = self.prepare_expires(conf.get("result_failure_expires"))
        chord_expires = conf.get("result_chord_expires")
        default_retention = self.expires and max(self.expires, DEFAULT_RETENTION)
        self.chord_retention: float | None = (
            default_retention if chord_expires is None else self.prepare_expires(chord_expires)
        )
        """Seconds for which a chord waits for its next task. By default it outlasts a backlog or a dead letter."""

    def as_uri(self, include_password: bool = False) -> str:
        return "postroom://"

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, BrokerError) and not exc.permanent

    # Storing

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **_: Any
    ) -> Any:
        """Stores a task's state and result, and returns the result. Unlike the base class, it does not read the
        previous state first."""
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = task_id
        seconds = self._failure_expires if state == states.FAILURE else self.expires
        row_state = ResultState.DONE if state == states.SUCCESS else ResultState.OPEN
        key = self.get_key_for_task(task_id)
        hashes = hash_arguments(celery_rows.shorten_key(key), self._arguments_of(request))
        self._write(key, self.encode(meta), row_state, hashes, seconds)
        return result

    def _arguments_of(self, request: Any) -> dict[str, Any]:
        """Returns a request's arguments, and the positional ones also by their names."""
        args = getattr(request, "args", None) or ()
        arguments = {"args": args, "kwargs": getattr(request, "kwargs", None)}
        task = self.app.tasks.get(getattr(request, "task", None))
        if task is None:
            return arguments
        return dict(zip(_positional_names(task.run), args, strict=False)) | arguments

    def set(self, key: bytes, value: str | bytes) -> None:
        self._write(key, value, ResultState.OPEN, NO_ARGUMENTS, self.expires)

    def _write(self, key: bytes, value: str | bytes, state: ResultState, hashes: str, seconds: float | None) -> None:
        apply_settings()
        celery_rows.store(key, state, ensure_bytes(value), hashes, seconds)

    def delete(self, key: bytes) -> None:
        apply_settings()
        celery_rows.forget(key)

    def cleanup(self) -> None:
        """Deletes the expired rows now. Workers do that by themselves, so no periodic task has to call it."""
        celery_rows.delete_all_expired()

    # Reading

    def get(self, key: bytes) -> bytes | None:
        return self.mget([key])[0]

    def mget(self, keys: Sequence[bytes]) -> list[bytes | None]:
        apply_settings()
        return celery_rows.load(keys)

    # Waiting

    def wait_for_pending(self, result: Any, callback: Callback = None, propagate: bool = True, **options: Any) -> Any:
        self._ensure_not_eager()
        _refuse_to_wait(result)
        ((_, meta),) = self.get_many([result.id], **options)
        result._maybe_set_cache(meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def iter_native(self, result: Any, *args: Any, **kwargs: Any) -> Iterator[tuple[str, Any]]:
        _refuse_to_wait(result)
        yield from super().iter_native(result, *args, **kwargs)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_message: Callback = None,
        on_interval: Callback = None,
        max_iterations: int | None = None,
        READY_STATES: frozenset[str] = states.READY_STATES,  # noqa: N803 - Celery's name
    ) -> Iterator[tuple[str, Meta]]:
        """Yields the tasks' results as they become ready. ``on_message`` receives each state that is seen."""
        began = time.monotonic()
        iterations = 0
        waiting: dict[str, bytes | None] = dict.fromkeys(task_ids)
        while True:
            ids = list(waiting)
            for id, body in zip(ids, self.mget([self.get_key_for_task(id) for id in ids]), strict=True):
                if body is None or body == waiting[id]:
                    continue
                meta = self.decode_result(body)
                waiting[id] = body
                if on_message is not None:
                    on_message(meta)
                if meta["status"] in READY_STATES:
                    del waiting[id]
                    yield id, meta
            iterations += 1
            if not waiting or iterations == max_iterations:
                return
            if on_interval is not None:
                on_interval()
            waited = time.monotonic() - began
            if timeout is not None and waited >= timeout:
                raise exceptions.TimeoutError("The operation timed out.")
            pause = min(max(MIN_POLL_INTERVAL, waited * POLL_SHARE), 0.5 if interval is None else interval)
            time.sleep(pause if timeout is None else min(pause, timeout - waited))

    # Chords

    def apply_chord(self, header_result_args: Sequence[Any], body: Any, **_: Any) -> None:
        apply_settings()
        Chord(self, header_result_args[0]).begin(header_result_args)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        Chord(self, group_id).rows.set_size(chord_size)  # Celery calls this just before it publishes the last task.

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        Chord(self, chord_id).rows.add_task(result.id)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if request.group and request.id:
            Chord(self, request.group).count(request, state, result)


@lru_cache(1000)
def _positional_names(function: Callable[..., Any]) -> list[str]:
    parameters = signature(function).parameters.values()
    return [parameter.name for parameter in parameters if parameter.kind <= Parameter.POSITIONAL_OR_KEYWORD]


def _refuse_to_wait(awaited: Any) -> None:
    """Raises PostroomError if the task of this result, or of one of its members or parents, is not published until
    the caller's own transaction commits."""
    unseen = [awaited]
    seen = set()
    while unseen:
        result = unseen.pop()
        if result is None or id(result) in seen:  # the members of a group share their parent
            continue
        seen.add(id(result))
        if isinstance(result, AsyncResult) and uncommitted(result.id):
            raise PostroomError(
                f"the task {result.id} is published when this transaction commits, so its result cannot arrive"
                " before then: wait after the commit, or call it with apply_async(..., outbox=False)"
            )
        unseen += [result.parent, *getattr(result, "results", ())]
