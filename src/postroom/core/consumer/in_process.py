"""Runs the handlers on the main thread of the consumer's own process, for ``--in-process``.

This mode is for pdb, coverage and other debuggers. The connection has its own thread, so it survives a breakpoint.
"""

import asyncio
import logging
import signal
import sys
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from contextvars import Context
from functools import partial
from typing import Any

from postroom.base.policy.startup import PoolFlags
from postroom.base.system.child_processes import handle_signal
from postroom.base.system.endpoint import serve
from postroom.base.system.threads import in_background
from postroom.core.executor.callers_loop import CallersLoop
from postroom.core.executor.executor import announce_and_log, around_serving, load, start_up
from postroom.core.executor.housekeeping import Housekeeping
from postroom.core.executor.protocol import CleanUp, ForwardLeftovers, Start
from postroom.core.relay.until_empty import drain_outboxes
from postroom.core.runtime.handler_loop import current_loop
from postroom.core.runtime.runtime import new_broker

from .inline import InlineConsumer
from .processes.housekeeping_timer import HousekeepingTimer
from .queue_selection import QueueSelection, select_queues, without_foreign_queues
from .recording.log import ConsumerLog
from .recording.metrics import MetricsWriter
from .reporting.health import HealthPages
from .reporting.unserved_queues import UnservedQueues
from .until_empty import connect_with_timeout


def run(
    app: str,
    queues: QueueSelection,
    flags: dict[str, str],
    prints: bool,
    health: tuple[str, int] | None,
    until_empty: bool = False,
) -> int:
    """Consumes in this process until SIGTERM or SIGINT, and returns the exit status. ``prints`` writes a line to
    stdout for every consumed event. ``/healthz`` at the address ``health`` always answers 200, even at a breakpoint.
    With ``until_empty``, it also stops when nothing is ready or running. Raises PostroomError if the consumer cannot
    start."""
    start = Start(app, flags, path=[], foreground=True, queues=queues.named, pool=PoolFlags(processes=1))
    load(start)
    declared = start_up(start)
    declarations = select_queues(declared, queues)
    broker = new_broker(declared.broker, declared.secrets, environment=declared.environment)
    log = ConsumerLog(prints=prints)
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="postroom-io", daemon=True, context=Context()).start()
    handlers_loop = CallersLoop()
    current_loop.set(handlers_loop)

    def wait[T](coroutine: Coroutine[Any, Any, T]) -> T:
        # The tasks that a lifespan has started run meanwhile.
        return handlers_loop.result(asyncio.run_coroutine_threadsafe(coroutine, loop))

    declarations = wait(without_foreign_queues(broker, declarations, declared.project))
    log.keep_history(broker, declared, declarations)
    consumer = InlineConsumer(broker, loop, wait, log, drain_outboxes=_drain_outboxes)
    consumer.accept_slot_offers()
    streams = sys.stdout, sys.stderr
    serving_context = around_serving([queue.name for queue in declarations])
    sys.stdout, sys.stderr = streams  # An extension may redirect them, but a debugger needs them.
    for queue in declarations:
        consumer.start(queue.name)
    for signal_number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
        handle_signal(signal_number, lambda *_: loop.call_soon_threadsafe(consumer.stop))
    health_pages = HealthPages()
    if health is not None:
        wait(serve(health, health_pages.pages()))
    connecting = consumer.open(declarations)
    wait(connect_with_timeout(connecting, broker, declared.environment) if until_empty else connecting)
    housekeeping = _start_housekeeping(loop)
    schedules = consumer.schedules
    metrics = MetricsWriter(broker, log.metrics)
    loop.call_soon_threadsafe(schedules.serve, declarations)
    metrics_future = asyncio.run_coroutine_threadsafe(metrics.run(), loop)
    unserved = UnservedQueues(broker, queues, lambda: declared, {queue.name for queue in declarations})
    unserved_future = asyncio.run_coroutine_threadsafe(unserved.run(), loop)
    drain_future: Future[str] = Future()
    if until_empty:
        draining = consumer.until_empty.wait(_drain_outboxes, unserved.find)
        drain_future = asyncio.run_coroutine_threadsafe(draining, loop)
        drain_future.add_done_callback(lambda _: loop.call_soon_threadsafe(consumer.stop))
    health_pages.note_consuming(is_healthy=lambda: True, serves_all_queues=lambda: True)
    announce_and_log("ready")
    with serving_context:
        consumer.run()
        consumer.close()
        health_pages.note_stopping()
        housekeeping.stop(is_shutdown=True)
        was_stopped_by_signal = drain_future.cancel()
        problem = "" if was_stopped_by_signal else drain_future.result()
        if problem:
            logging.getLogger("postroom").error("%s", problem)
        announce_and_log("stopping")
    announce_and_log("stopped")
    metrics_future.cancel()
    unserved_future.cancel()
    wait(schedules.stop())
    wait(metrics.finish())
    wait(log.finish())
    handlers_loop.close()
    return 1 if problem else 0


def _start_housekeeping(loop: asyncio.AbstractEventLoop) -> Housekeeping:
    housekeeping = Housekeeping()

    def on_cleaned_up() -> None:
        loop.call_soon_threadsafe(timer.schedule_next_cleanup)

    def serve_request(request: CleanUp | ForwardLeftovers) -> None:
        if isinstance(request, CleanUp):
            housekeeping.clean_up(on_cleaned_up)
        else:
            housekeeping.forward(request.relay)

    timer = HousekeepingTimer(serve_request)
    loop.call_soon_threadsafe(timer.start)
    return housekeeping


async def _drain_outboxes(queues: list[str]) -> str:
    return await asyncio.wrap_future(in_background(partial(drain_outboxes, queues)))
