"""Runs Django's on-commit callbacks in tests whose transaction never commits."""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, update_wrapper
from importlib import import_module
from typing import Any

from postroom.errors import PostroomError

from .application import django_is_used
from .commit_hooks import run_committed_jobs

log = logging.getLogger("postroom")


class TestTransaction:
    """The test's own transactions: those that are open when it is created. Without Django there are none."""

    __test__ = False

    def __init__(self) -> None:
        self._connections = _in_transaction()
        self._patches = ExitStack()
        self._depths: dict[str, int] = {}
        self._done: dict[str, int] = {}
        for alias, connection in self._connections:
            self._depths[alias] = len(connection.savepoint_ids)
            self._done[alias] = len(connection.run_on_commit)
            _replace_on_commit(connection, _register_tracked, self._patches)
            if any(_publishes(callback) for _, callback, _ in connection.run_on_commit):
                # From setUpTestData. The end of the test rolls this back.
                with connection.cursor() as cursor:
                    cursor.execute("DELETE FROM postroom_outbox")

    def close(self) -> None:
        """Gives the connections their previous ``on_commit`` back."""
        self._patches.close()

    def commit(self) -> None:
        """Runs the on-commit callbacks, unless the test is inside another ``atomic()``. As on a real commit, the
        exception of a callback is raised, unless the callback is ``robust``. Raises PostroomError if there are
        callbacks and this is not the thread of the test's transaction."""
        thread_connections = _in_transaction()
        for alias, connection in self._connections:
            if len(connection.run_on_commit) > self._done[alias] and (alias, connection) not in thread_connections:
                raise PostroomError(
                    f"this test's jobs in database {alias!r} can be enqueued only on the thread of its "
                    "transaction: in an async test `await adrain()`, or "
                    "`await sync_to_async(postroom.published)(queue)`"
                )
        self.commit_on_this_thread()

    def commit_on_this_thread(self) -> None:
        """Does what ``commit`` does, but ignores the transactions of other threads."""
        # A callback of one database may add others to an earlier one.
        while due := [
            (alias, connection) for alias, connection in _in_transaction() if self._is_due(alias, connection)
        ]:
            self._run_callbacks(*due[0])

    def _is_due(self, alias: str, connection: Any) -> bool:
        if (alias, connection) not in self._connections or connection.needs_rollback:
            return False
        # Under pytest, a TestCase begins its transaction after the fixtures.
        is_of_test_case = connection.atomic_blocks[-1]._from_testcase
        is_outermost = is_of_test_case or self._depths[alias] == len(connection.savepoint_ids)
        return is_outermost and len(connection.run_on_commit) > self._done[alias]

    def _run_callbacks(self, alias: str, connection: Any) -> None:
        callbacks = connection.run_on_commit
        # A callback may add others.
        while len(callbacks) > self._done[alias]:
            _, callback, robust = callbacks.pop(self._done[alias])
            if isinstance(callback, _TrackedCallback) and callback.has_run:
                continue
            _run_callback(callback, robust=robust)


class ClassTransaction:
    """The transactions that a TestCase begins for ``setUpTestData``, after this object was created. It runs only the
    callbacks that were registered through it, because the others belong to another room."""

    def __init__(self) -> None:
        self._patches = ExitStack()
        for connection in _connections():
            _replace_on_commit(connection, self._register, self._patches)

    def close(self) -> None:
        self._patches.close()

    def commit(self) -> None:
        """Runs this thread's on-commit callbacks, unless it is inside another ``atomic()``."""
        for _, connection in _in_transaction():
            if connection.needs_rollback or not connection.atomic_blocks[-1]._from_testcase:
                continue
            while self._run_next_callback(connection):
                pass

    commit_on_this_thread = commit

    def _register(self, connection: Any, func: Any, robust: bool = False) -> None:
        if connection.atomic_blocks and connection.atomic_blocks[0]._from_testcase:
            _register_tracked(connection, func, robust=robust, owner=self)
        else:
            type(connection).on_commit(connection, func, robust)

    def _run_next_callback(self, connection: Any) -> bool:
        """Runs the first of this object's callbacks, and returns whether there was one."""
        for index, (_, callback, robust) in enumerate(connection.run_on_commit):
            if isinstance(callback, _TrackedCallback) and callback.owner is self and not callback.has_run:
                del connection.run_on_commit[index]
                _run_callback(callback, robust=robust)
                return True
        return False


class _TrackedCallback:
    """An on-commit callback that knows whether it has run. ``captureOnCommitCallbacks`` runs callbacks without
    removing them, so ``commit`` would run them again. For a test's assertions, it behaves like the callback."""

    def __init__(self, callback: Callable[[], object], owner: ClassTransaction | None) -> None:
        update_wrapper(self, callback)
        self.owner = owner
        self._callback = callback
        self.has_run = False

    def __call__(self) -> object:
        self.has_run = True
        return self._callback()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._callback, name)

    def __eq__(self, other: object) -> bool:
        return other is self or other == self._callback

    def __hash__(self) -> int:
        return hash(self._callback)


def _run_callback(callback: Callable[[], object], *, robust: bool) -> None:
    try:
        callback()
    except Exception:
        if not robust:
            raise
        log.exception("a callback of on_commit(robust=True) failed")


def _replace_on_commit(connection: Any, register: Callable[..., None], patches: ExitStack) -> None:
    """Replaces the connection's method until ``patches`` is closed."""
    if "on_commit" in vars(connection):
        patches.callback(setattr, connection, "on_commit", connection.on_commit)
    else:
        patches.callback(vars(connection).pop, "on_commit", None)
    connection.on_commit = partial(register, connection)


def _register_tracked(
    connection: Any, func: Any, robust: bool = False, *, owner: ClassTransaction | None = None
) -> None:
    type(connection).on_commit(connection, _TrackedCallback(func, owner) if callable(func) else func, robust)
    if not _publishes(func):  # That enqueue has not ended yet.
        run_committed_jobs()


def _publishes(callback: Any) -> bool:
    """Returns whether an on-commit callback is the outbox's, without importing the outbox."""
    return hasattr(callback, "postroom_events")


def _in_transaction() -> list[tuple[str, Any]]:
    return [(connection.alias, connection) for connection in _connections() if connection.in_atomic_block]


def _connections() -> list[Any]:
    if not django_is_used():
        return []
    return list(import_module("django.db").connections.all(initialized_only=True))
