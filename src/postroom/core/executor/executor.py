"""The process that runs handlers: it imports the application, gets events from the consumer, and hands them to
threads."""

import faulthandler
import logging
import os
import signal
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import chain
from typing import Any, Final

from msgspec import structs

from postroom.base import exception_text
from postroom.base.policy.report import ConsumerMoment
from postroom.base.policy.startup import Startup
from postroom.base.system.application_log import restore_own_loggers
from postroom.base.system.child_processes import PR_SET_PDEATHSIG, handle_signal, prctl, restore_python_path
from postroom.base.system.threads import patched_by_gevent
from postroom.core.publish.messages import tick_headers
from postroom.core.queues import discovery, project, registry
from postroom.core.queues.assign import Assignment
from postroom.core.queues.detail_rules import detail_rules_of
from postroom.core.queues.former_names import former_jobs, stated_addresses
from postroom.core.queues.grace import declared_timeouts
from postroom.core.queues.handler_classes import BatchWorker, Worker
from postroom.core.runtime import stop_signal
from postroom.core.runtime.ending import Interest
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.extensions import entered
from postroom.core.runtime.handler_loop import HandlerLoop, current_loop
from postroom.core.runtime.runtime import current, override, settings
from postroom.core.runtime.tenant import has_schemas
from postroom.errors import DeclarationError, PostroomError

from . import burial, fork, handler_log, lifeline, random_generators
from .database_server import database_kind
from .handlers import Handlers, Started
from .lifespans import Lifespans
from .main_thread import needs_main_thread
from .memory_release import share_one_heap
from .own_thread import OwnThread
from .protocol import (
    PROTOCOL,
    READ_AT_ONCE,
    SOFT_LIMIT,
    STACKS,
    Announce,
    CallHooks,
    Declared,
    Down,
    Fork,
    Forked,
    Frames,
    HandlersFailed,
    HooksDone,
    JobDeclaration,
    QueueDeclaration,
    Ready,
    RecordBurial,
    Serve,
    Start,
    StartFailed,
    Starting,
    Stop,
    sender,
)
from .runner import QueueRunner
from .scoreboard import Scoreboard

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_FORK_DESCRIPTORS: Final = 2  # A ``Fork`` comes with the socket and the scoreboard of the copy.


def main(sock_fd: int, scoreboard_fd: int) -> None:
    """Runs an executor until it is told to stop or its consumer is gone. The arguments are inherited descriptors."""
    channel = ConsumerChannel(sock_fd, scoreboard_fd)
    start = next(channel.inbox)
    assert isinstance(start, Start)
    if start.protocol != PROTOCOL:
        reason = "Postroom itself has been updated meanwhile: restart the worker"
        channel.send(StartFailed(reason, outdated=True))
        return
    _prepare_process(scoreboard_fd)
    sys.path[:] = start.path
    restore_python_path()
    log = handler_log.log_to_stderr(start.log)
    if start.forks:
        fork.watch_temporary_files()
        random_generators.start_watching()
    try:
        current().extensions.awaits_startup = True
        load(start)
        log.imported()
        declared = start_up(start)
        if start.forks:
            declared.fork_obstacle = _prepare_fork(channel)
        channel.send(declared)
    except PostroomError as error:
        channel.send(StartFailed(str(error)))
        return
    except (Exception, SystemExit) as error:  # noqa: BLE001 - an import may raise anything; the consumer logs it
        channel.send(StartFailed(exception_text.startup_traceback(error)))
        return
    work(channel, declared, start, log)


def work(channel: ConsumerChannel, declared: Declared, start: Start, log: handler_log.HandlerLog) -> None:
    """Forks as often as the consumer asks, and then runs handlers or hooks until it is told to stop. Each forked
    process continues here."""
    while isinstance(message := next(channel.inbox), Fork | Announce):
        if isinstance(message, Fork):
            channel = _forked(channel, message, declared, start)
        else:
            errors = announce(message.moment)
            if start.forks:  # the hooks may have opened connections
                declared.fork_obstacle = _prepare_fork(channel)
            channel.send(HooksDone(errors))
    channel.expects_fork = False
    fork.stop_watching_temporary_files()
    random_generators.stop_watching()
    loop = HandlerLoop()
    current_loop.set(loop)
    with closing(loop), ExitStack() as stops:
        started, serve = _start_handlers(chain([message], channel.inbox), channel, log, stops)
        if declared.startup.main_process == "executor" and any(
            runner.policy.needs_main_process for runner, _ in started
        ):
            announce_and_log("ready")
            channel.inbox = _announcing_shutdown(channel.inbox, stops)
        if serve is not None:
            _serve(started, serve, start, channel, log)


def _announcing_shutdown(inbox: Iterator[Any], stops: ExitStack) -> Iterator[Any]:
    """Yields the messages of ``inbox``, and tells the extensions if one says that the consumer shuts down."""
    for message in inbox:
        if isinstance(message, Stop) and message.shutdown:
            announce_and_log("stopping")
            stops.callback(announce_and_log, "stopped")
        yield message


def _prepare_fork(channel: ConsumerChannel) -> str:
    """Has the extensions close their connections. Returns why a fork is still unsafe, or "" if it is safe."""
    for extension in current().extensions.select(Extension.before_fork):
        extension.before_fork()
    return random_generators.prepare_fork() or fork.obstacle([*channel.descriptors, *lifeline.descriptors])


def _serve(
    started: list[Started], serve: Serve, start: Start, channel: ConsumerChannel, log: handler_log.HandlerLog
) -> None:
    if serve.threads != 1:
        share_one_heap()
    handlers = Handlers(started, serve, Scoreboard(channel.scoreboard_fd), channel.send)
    log.running = handlers.running
    handle_signal(SOFT_LIMIT, lambda *_: handlers.interrupt_main_thread())
    if start.is_development:
        handlers.debugger.install()
    handlers.start()
    database = current().database
    channel.send(Ready([] if database is None else database.connection_pools()))
    if start.foreground:  # From now on a thread reads the socket, and ends our children if the consumer dies.
        prctl(PR_SET_PDEATHSIG, 0)
    handlers.run(channel.inbox)


class ConsumerChannel:
    """An executor's connection to its consumer. ``inbox`` yields the consumer's messages, and exits the process if
    the consumer is gone. ``received`` are the descriptors that have come with a ``Fork``."""

    def __init__(self, sock_fd: int, scoreboard_fd: int) -> None:
        self.descriptors = sock_fd, scoreboard_fd
        for fd in self.descriptors:
            os.set_inheritable(fd, False)
        self._sock = socket.socket(fileno=sock_fd)
        self._sock.setblocking(True)  # the application may have set a default timeout
        self.scoreboard_fd = scoreboard_fd
        self.send = sender(self._sock)
        self.inbox = self._messages()
        self.expects_fork = True
        self.received: list[int] = []

    def _messages(self) -> Iterator[Any]:
        frames = Frames(Down)
        with suppress(ConnectionResetError):  # it was killed before it had read what we sent
            while True:
                data = self._receive_with_fds() if self.expects_fork else self._sock.recv(READ_AT_ONCE)
                if not data:
                    break
                yield from frames.feed(data)
        lifeline.exit_with_children()

    def _receive_with_fds(self) -> bytes:
        data, self.received, _, _ = socket.recv_fds(self._sock, READ_AT_ONCE, _FORK_DESCRIPTORS)
        return data

    def close(self) -> None:
        self._sock.close()
        os.close(self.scoreboard_fd)


def _forked(channel: ConsumerChannel, request: Fork, declared: Declared, start: Start) -> ConsumerChannel:
    """Forks this process. Returns a new channel in the copy, and the same one in the original. If the fork fails, the
    consumer finds the copy's socket closed."""
    if any(queue.kind.is_async for queue in declared.queues):
        from . import async_handlers  # noqa: F401 - the copies share it
    signal_handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    try:
        is_copy = len(channel.received) == _FORK_DESCRIPTORS and fork.fork(
            template=request.template, foreground=start.foreground
        )
    except OSError as error:
        print(f"postroom: cannot fork an executor: {error}", file=sys.stderr)
        is_copy = False
    if not is_copy:
        for fd in channel.received:
            os.close(fd)
        return channel
    channel.close()
    if declared.fork_obstacle:
        fork.skip_inherited_cleanup()
    for number, handler in signal_handlers.items():
        if signal.getsignal(number) is not handler:  # a fork removes Postroom's signal handlers
            signal.signal(number, handler)
            signal.siginterrupt(number, False)
    new_channel = ConsumerChannel(*channel.received)
    _bind_to_consumer(new_channel.scoreboard_fd)
    new_channel.send(Forked(os.getpid()))
    if not request.template:
        new_channel.send(declared)
    return new_channel


def _prepare_process(scoreboard_fd: int) -> None:
    # Only the consumer stops an executor: first it takes back the events that have not started.
    for number in STOP_SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:  # it stays ignored for child processes, as nohup intends
            handle_signal(number, stop_signal.note)
            signal.siginterrupt(number, False)
    os.register_at_fork(after_in_child=lambda: faulthandler.unregister(STACKS))
    _bind_to_consumer(scoreboard_fd)


def _bind_to_consumer(scoreboard_fd: int) -> None:
    """Registers the signal that dumps all stacks, and has the kernel kill this process and its group when its
    consumer dies. That works even while C code runs and the closed socket goes unnoticed."""
    os.lseek(scoreboard_fd, 0, os.SEEK_END)
    faulthandler.register(STACKS, file=scoreboard_fd, all_threads=True, chain=False)
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    lifeline.attach()


def load(start: Start) -> None:
    """Imports the application. Raises DeclarationError if it cannot work here, and whatever the import raises."""
    override(**start.flags)
    discovery.load(start.app)
    restore_own_loggers()
    current().configuration.keep_folder()
    refuse_gevent()


def start_up(start: Start) -> Declared:
    """Lets the extensions prepare the imported application for a consumer. Returns its queues and where the broker
    is. Raises DeclarationError for a declaration that cannot work here."""
    extensions = current().extensions
    startup = Startup(list(start.queues))
    extensions.awaits_startup = False
    for extension in extensions.select(Extension.on_startup):
        extension.on_startup(startup, start.pool)
    declared = _declare(startup)
    declared.database = database_kind()
    for extension in extensions.select(Extension.before_serving):
        extension.before_serving(startup.queues or list(registry.assignments()))
    if start.is_development:
        declared.source_folders = project.source_folders(settings().base_dir)
    return declared


def _declare(startup: Startup) -> Declared:
    current().check_broker()
    current().runs_jobs = True
    configured = settings()
    extensions = current().extensions
    for extension in extensions.select(Extension.declare):
        for name in startup.queues:
            extension.declare(name)
    registry.read_annotations()
    assignments = registry.assignments()
    for name, assignment in assignments.items():
        for extension in extensions.select(Extension.check, assignment.extensions):
            extension.check(name)
    return Declared(
        queues=[declaration_of(assignment) for assignment in assignments.values()],
        broker=configured.broker,
        secrets=configured.secrets,
        without_worker=[queue.name for queue in registry.own_queues() if queue.name not in assignments],
        on_buried=[name for name in assignments if burial.recorders(name, {})],
        on_crash=bool(burial.observers(Interest.CRASHES)),
        alerts=configured.alerts,
        project=project.packages(),
        on_buried_headers=sorted(extensions.headers),
        startup=startup,
        release=configured.release or "",
        history=configured.history_options,
        environment=configured.environment,
        management=configured.management,
        has_burial_listeners=bool(burial.observers(Interest.DEAD_LETTERS)),
    )


def around_serving(queues: Sequence[str], index: int = 0) -> ExitStack:
    """Enters the extensions' ``around_serving`` for these queues, and returns the stack that exits them."""
    extensions = current().extensions.select(Extension.around_serving)
    return entered([partial(extension.around_serving, queues, index) for extension in extensions])


def announce(moment: ConsumerMoment) -> list[str]:
    """Calls the extensions' ``on_consumer``, and returns the tracebacks of those that raised."""
    errors = []
    for extension in current().extensions.select(Extension.on_consumer):
        try:
            extension.on_consumer(moment)
        except Exception as error:  # noqa: BLE001 - the consumer logs it
            errors.append(exception_text.startup_traceback(error))
    return errors


def announce_and_log(moment: ConsumerMoment) -> None:
    for error in announce(moment):
        logging.getLogger("postroom").error("%s", error)


def refuse_gevent() -> None:
    """Raises DeclarationError if gevent has patched Python's threads, because the executor would then hang."""
    if patched_by_gevent():
        raise DeclarationError(
            "workers need real threads, and gevent's monkey.patch_all() has replaced them. Call it only where the "
            "web server starts (gunicorn -k gevent calls it by itself), not in a module that workers import. To have "
            "many jobs running at a time, use the worker's own threads, or write the job as an async function"
        )


def declaration_of(assignment: Assignment) -> QueueDeclaration:
    """Returns the options of a queue and its handler, as they are sent to the consumer."""
    queue = assignment.queue
    options = assignment.options
    jobs = {**former_jobs(queue.name), **assignment.jobs} if assignment.jobs else {}
    former = [address for job in (assignment, *assignment.jobs.values()) for address in stated_addresses(job)]
    return QueueDeclaration(
        **structs.asdict(options),
        name=queue.name,
        kind=assignment.kind,
        max_attempts=queue.max_attempts,
        backoff=queue.backoff,
        retry_for=queue.retry_for,
        max_crashes=queue.max_crashes,
        max_bytes=queue.max_bytes,
        schedule=assignment.schedule,
        tick_headers={} if assignment.schedule is None else tick_headers(assignment),
        keys=assignment.key_rules,
        companions=assignment.companions,
        policy=current().extensions.policy(queue.name, assignment.extensions),
        jobs={
            name: JobDeclaration(job.route.version, job.route.max_attempts, job.route.backoff, job.route.retry_for)
            for name, job in jobs.items()
        },
        role=assignment.role,
        declared_timeouts=declared_timeouts(assignment),
        declared_by=assignment.declared_by,
        traits=assignment.traits,
        detail_rules=detail_rules_of(assignment),
        former_queues=tuple(address.queue for address in former),
        has_schemas=has_schemas(),
    )


def _start_handlers(
    inbox: Iterator[Any], channel: ConsumerChannel, log: handler_log.HandlerLog, stops: ExitStack
) -> tuple[list[Started], Serve | None]:
    """Starts the lifespans, and the handlers of the queues that the consumer names. Returns the latter and the
    message that names them, or neither if they cannot start or the executor is stopped first. Pushes their cleanup
    onto ``stops``. Meanwhile it answers requests to call hooks, so an executor for hooks stays here."""
    started: dict[str, Started] = {}

    def give_up(reason: str) -> None:
        channel.send(StartFailed(reason))
        os._exit(1)

    lifespans = Lifespans(give_up)
    stops.callback(lifespans.stop)
    while not isinstance(message := next(inbox), Stop):
        if isinstance(message, RecordBurial | CallHooks):
            if isinstance(message, RecordBurial):
                errors = burial.record(message.queue, message.item)
            else:
                errors = burial.notify(message.queue, message.item, lifespans, crashed=message.crashed)
            channel.send(HooksDone([exception_text.startup_traceback(error) for error in errors]))
            continue
        assert isinstance(message, Serve)
        try:
            if not started:
                stops.enter_context(around_serving(message.queues, message.index))
            lifespans.start()
        except BaseException as error:  # noqa: BLE001 - a start may raise anything, CancelledError too
            channel.send(StartFailed(exception_text.startup_traceback(error)))
            break
        reasons: dict[str, str] = {}
        need_main_thread = []
        assignments = registry.assignments()
        for name in message.queues:
            if name in started:
                continue
            log.starting = name
            channel.send(Starting(name))
            try:
                handler = _start(assignments[name], message.threads)
                refuse_gevent()  # its start may have replaced Python's threads
                started[name] = handler
                stops.callback(_stop, *handler)
            except PostroomError as error:
                reasons[name] = str(error)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - a start may raise anything
                reasons[name] = exception_text.startup_traceback(error)
                if needs_main_thread(error):
                    need_main_thread.append(name)
        log.starting = ""
        channel.send(Starting(""))
        if not reasons:
            return [started[name] for name in message.queues], message
        channel.send(HandlersFailed(reasons, need_main_thread))
        if not started:
            break
    return [], None


def _start(assignment: Assignment, threads: int | None) -> Started:
    """Starts a handler, and returns its runner and its own thread, if any. A class with ``__init__``, ``start`` or
    ``stop`` may use objects that are bound to one thread. So it gets one, unless it is async or all handlers run on
    the main thread."""
    target = assignment.target
    has_hooks = isinstance(target, type) and any(
        getattr(target, hook) not in (getattr(Worker, hook), getattr(BatchWorker, hook))
        for hook in ("__init__", "start", "stop")
    )
    if threads == 1 or not has_hooks or assignment.kind.is_async:
        return QueueRunner(assignment), None
    thread = OwnThread(f"postroom-{assignment.queue.name}")
    return thread.call(partial(QueueRunner, assignment)), thread


def _stop(runner: QueueRunner, thread: OwnThread | None) -> None:
    if thread is None:
        runner.stop()
    else:
        thread.call(runner.stop)
