"""Threads that asynchronous exceptions cannot reach, and ways to wait for them.

Python runs signal handlers on the main thread between any two bytecodes, and a handler may raise or publish. Time
limits raise in other threads, and a destructor may publish wherever garbage is collected. No lock is safe from this:
it stays held, or its own thread deadlocks on it. So only one thread of ours touches the state that publishers share.
All other threads hand their work over, which is atomic in C, and wait at a gate of their own.

These threads and locks are always native, even after gevent's ``monkey.patch_all()``. Only the waiting then uses
gevent, so that other greenlets run meanwhile.
"""

import _thread
import atexit
import os
import threading
import time
from _queue import Empty, SimpleQueue  # queue's own may be gevent's
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from types import ModuleType
from typing import Any, Final
lazy import asyncio
lazy from concurrent.futures import Future

from postroom.base.system.libraries import imported
from postroom.base.system.windows import register_at_fork
from postroom.errors import PostroomError

_START_TIMEOUT: Final = 1.0
"""Seconds for which a caller waits until a new ``ServiceThread`` runs."""
_HUB_TIMEOUT: Final = 2.0
"""Seconds for which the end of the program waits for a thread that is destroying its gevent hub."""


def _get_unpatched(module: ModuleType, name: str) -> Any:
    """Returns a module's attribute as it was before gevent's monkey patching."""
    monkey = imported("gevent.monkey")
    if monkey is None:
        return getattr(module, name)
    return monkey.get_original(module.__name__, name)


Lock = _thread.LockType
new_lock: Final[Callable[[], Lock]] = _get_unpatched(_thread, "allocate_lock")
"""Creates a native lock, even under gevent. A greenlet must not yield while it holds one."""
sleep: Final[Callable[[float], None]] = _get_unpatched(time, "sleep")
"""The native ``time.sleep``, which does not yield to other greenlets."""
_start_new_thread: Final = _get_unpatched(_thread, "start_new_thread")


def start(run: Callable[[], object], name: str) -> None:
    """Runs ``run`` on a new daemon thread. Raises RuntimeError when Python starts no more threads, as at the end of a
    program."""

    def run_with_name() -> None:
        threading.current_thread().name = name
        run()

    if patched_by_gevent():
        _start_new_thread(_with_hub(run), ())
    else:
        _start_new_thread(run_with_name, ())


def _with_hub(run: Callable[[], object]) -> Callable[[], None]:
    """Wraps ``run`` so that it destroys its thread's gevent hub, whose descriptors would otherwise leak. The thread
    gets no name, because naming it would leak memory under gevent."""
    import gevent

    gevent.get_hub()  # the first one imports modules. If two threads did that at once, both could wait for ever

    def run_and_close() -> None:
        try:
            run()
        finally:
            with _destroying_hub:
                gevent.get_hub().destroy(destroy_loop=True)

    return run_and_close


_destroying_hub = new_lock()
"""Acquired at exit and never released, because Python crashes if it ends a thread inside ``destroy``."""


def _renew_hub_lock() -> None:
    global _destroying_hub
    _destroying_hub = new_lock()


register_at_fork(after_in_child=_renew_hub_lock)
atexit.register(lambda: _destroying_hub.acquire(timeout=_HUB_TIMEOUT))


def serve(run: Callable[[], object], name: str) -> None:
    """Starts a thread like ``start``, and marks it as a service thread, which other threads wait for."""

    def run_as_service() -> None:
        _thread_local.is_service = True
        run()

    start(run_as_service, name)


def is_service_thread() -> bool:
    """Returns whether this is a service thread. A destructor that publishes on one must not wait, or it deadlocks."""
    return hasattr(_thread_local, "is_service")


_thread_local: Final = _get_unpatched(_thread, "_local")()
"""Marks service threads. Their ids would not do, because a forked child reuses the ids of its parent's threads."""


def refuse_on_a_loop(name: str, async_name: str) -> None:
    """Raises PostroomError if an event loop runs on this thread, unless it is a service thread. The message names the
    blocking function ``name``, and recommends its async variant ``async_name``."""
    if is_on_a_loop() and not is_service_thread():
        raise PostroomError(f"{name} would block the running event loop: await {async_name} instead")


def is_on_a_loop() -> bool:
    """Returns whether an event loop runs on this thread, without importing asyncio."""
    get_running_loop = getattr(imported("asyncio"), "_get_running_loop", None)
    return get_running_loop is not None and get_running_loop() is not None


def gate() -> Gate:
    """Returns a one-shot event: the calling thread waits on it, and another thread opens it."""
    if patched_by_gevent():
        import gevent

        if gevent.getcurrent() is not gevent.get_hub():  # a signal's handler may run there, and cannot switch
            return _GreenletGate()
    return _ThreadGate()


def patched_by_gevent() -> bool:
    monkey = imported("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


class _ThreadGate:
    """A one-shot event that blocks the waiting thread. ``open`` is a single call into C, so it is atomic."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._lock.acquire()
        self.open = self._lock.release

    def wait(self, seconds: float) -> bool:
        """Waits until the gate is opened. Returns False on a timeout."""
        return self._lock.acquire(timeout=max(0.0, seconds))


class _GreenletGate:
    """A one-shot event that blocks only the waiting greenlet. Any thread may open it."""

    def __init__(self) -> None:
        import gevent.event

        self._loop = gevent.get_hub().loop
        self._event = gevent.event.Event()

    def open(self) -> None:
        with suppress(ValueError):  # the waiting thread and its hub are gone
            self._loop.run_callback_threadsafe(self._event.set)

    def wait(self, seconds: float) -> bool:
        return bool(self._event.wait(max(0.0, seconds)))


Gate = _ThreadGate | _GreenletGate


def call_with_timeout[T](work: Callable[[], T], name: str, seconds: float) -> T:
    """Calls ``work`` on a new thread, where no signal handler can interrupt its imports. Returns its result or raises
    its exception. Raises TimeoutError after ``seconds``, while ``work`` continues.

    It runs on the calling thread during interpreter shutdown, when no thread can start, and under gevent, whose locks
    can deadlock when several threads import the same module.
    """
    if patched_by_gevent():
        return work()
    results: list[T] = []
    errors: list[BaseException] = []
    exit_gate = gate()

    def run() -> None:
        try:
            results.append(work())
        except BaseException as error:  # noqa: BLE001 - raised where it is waited for
            errors.append(error)
        exit_gate.open()

    try:
        serve(run, name)
    except RuntimeError:
        run()
    if not exit_gate.wait(seconds):
        raise TimeoutError
    if errors:
        raise errors[0]
    return results[0]


def off_the_loop[T](work: Callable[[], T], seconds: float = 30.0) -> T:
    """Returns ``work()``. If an event loop runs on this thread, calls it on another, and waits up to ``seconds``."""
    if asyncio._get_running_loop() is None:
        return work()
    return call_with_timeout(work, "postroom-results", seconds)


def in_background[T](work: Callable[[], T], name: str = "postroom-background") -> Future[T]:
    """Calls ``work`` on a new daemon thread with an empty context, and returns a future of its result, which cannot
    be cancelled.

    Python does not join this thread at its exit, as it does those of ``asyncio.to_thread``.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()
    threading.Thread(target=call_into_future, args=(future, work), name=name, daemon=True, context=Context()).start()
    return future


def on_new_loop[T](work: Callable[[], Coroutine[Any, Any, T]], name: str) -> T:
    """Runs ``work``, which must have a deadline of its own, on a new event loop and returns its result. Uses another
    thread if this one already runs a loop, and under gevent, where all greenlets would see the loop."""

    def run_here() -> T:
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # it leaves the thread's own loop alone
            return runner.run(work())

    if not patched_by_gevent():
        if asyncio._get_running_loop() is None:
            return run_here()
        return in_background(run_here, name).result()
    outcome: Future[T] = Future()
    exit_gate = gate()

    def run_and_open_gate() -> None:
        call_into_future(outcome, run_here)
        exit_gate.open()

    start(run_and_open_gate, name)
    while not exit_gate.wait(60):
        pass
    return outcome.result()


def call_into_future[T](future: Future[T], work: Callable[[], T]) -> None:
    """Calls ``work``, and stores its result or exception in ``future``."""
    try:
        future.set_result(work())
    except BaseException as error:  # noqa: BLE001 - raised where it is waited for
        future.set_exception(error)


class ServiceThread[T]:
    """A thread that passes the items from ``put`` to ``work``, in order and in batches.

    It starts on demand, and again in a forked child. It calls ``end`` when it is closed, and after ``idle`` seconds
    without items.
    """

    def __init__(
        self, name: str, work: Callable[[list[T]], None], end: Callable[[], None], idle: float | None = None
    ) -> None:
        self._name = name
        self._idle_timeout = idle
        self._work = work
        self._end = end
        # By process id. A forked child keeps its parent's entry, which it must neither use nor garbage-collect.
        self._states: dict[int, _ProcessState[T]] = {}

    def put(self, item: T) -> None:
        """Queues an item, and starts the thread if it is not running. If no thread can start, as during interpreter
        shutdown, the work is done on the calling thread."""
        pid = os.getpid()
        state = self._states.get(pid) or self._states.setdefault(pid, _ProcessState())
        state.queue.put(item)
        if not state.is_running:
            self._start(state)

    def waiting(self) -> bool:
        """Returns whether more items are queued. Only ``work`` may call this."""
        return not self._states[os.getpid()].queue.empty()

    def close(self, seconds: float) -> None:
        """Stops the thread after the queued items, and waits up to ``seconds`` for that."""
        state = self._states.get(os.getpid())
        if state is not None and (state.is_running or not state.queue.empty()):
            exit_gate = gate()
            state.queue.put(_StopMarker(exit_gate))
            if not state.is_running:
                self._start(state)
            exit_gate.wait(seconds)

    def _start(self, state: _ProcessState[T]) -> None:
        start_signal: SimpleQueue[None] = SimpleQueue()
        try:
            serve(lambda: self._run(state, start_signal), self._name)
        except RuntimeError:
            state.queue.put(_StopMarker(_ThreadGate()))
            self._run(state, start_signal)
        with suppress(Empty):  # until it runs, every further item would start one more thread
            start_signal.get(timeout=_START_TIMEOUT)

    def _run(self, state: _ProcessState[T], start_signal: SimpleQueue[None]) -> None:
        """Processes the queue, unless another thread already does. After a stop it looks at the queue once more,
        because ``put`` starts no thread for an item that arrives while this one is stopping."""
        while not state.queue.empty() and state.runner_lock.acquire(blocking=False):
            try:
                state.is_running = True
                start_signal.put(None)
                while self._process_batch(state):
                    pass
            finally:
                state.is_running = False
                state.runner_lock.release()
        start_signal.put(None)

    def _process_batch(self, state: _ProcessState[T]) -> bool:
        """Waits for items and passes them to ``work``. Returns False if the thread is to stop."""
        try:
            item = state.queue.get(timeout=self._idle_timeout)
        except Empty:
            self._end()
            item = state.queue.get()
        items: list[T] = []
        while not isinstance(item, _StopMarker):
            items.append(item)
            if state.queue.empty():
                self._work(items)
                return True
            item = state.queue.get()
        if items:
            self._work(items)
        self._end()
        item.exit_gate.open()
        return False


class _ProcessState[T]:
    """The state of a ``ServiceThread`` in one process. Only the holder of ``runner_lock`` writes ``is_running``."""

    def __init__(self) -> None:
        self.queue: SimpleQueue[T | _StopMarker] = SimpleQueue()
        self.runner_lock = new_lock()
        self.is_running = False


class _StopMarker:
    """The item that stops a ``ServiceThread``, which then opens ``exit_gate``."""

    def __init__(self, exit_gate: Gate) -> None:
        self.exit_gate = exit_gate
