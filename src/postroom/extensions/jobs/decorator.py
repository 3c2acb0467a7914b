"""The decorator ``@job``, which declares a queue for the arguments of a function, and the function as its handler."""

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol, Unpack, overload

from msgspec import structs

from postroom.base.policy.retry_rule import RetryRule
from postroom.base.schedules.schedule_times import Missed, ScheduleTimes
from postroom.base.system.annotations import name_after
from postroom.base.system.annotations import signature as signature_of
from postroom.base.system.durations import Duration
from postroom.base.text.advice import DeclaredBy, OptionPlace
from postroom.base.wire import headers as h
from postroom.base.wire.codec import Codec
from postroom.base.wire.message import Headers
from postroom.errors import DeclarationError
from postroom.extend import (
    OPTIONS,
    Api,
    DeclaredPayload,
    LimitOptions,
    Queue,
    QueueOptions,
    Route,
    Scope,
    Specification,
    claim_former_addresses,
    declaring_function,
    make_assignment,
    option_names,
    refuse_declaration,
    refuse_stub,
    register,
    register_stub,
    running,
)
from postroom.extensions.calls.arguments import Arguments, payload_type
from postroom.extensions.calls.definition import JobDefinition, function_to_declare
from postroom.extensions.calls.function import DeclaredFunction
from postroom.extensions.calls.keywords_codec import codec_of_job
lazy from postroom.extensions.flows.step_handler import for_job

from .enqueuer import EnqueueOptions, Enqueuer, add_methods, check_names, document_methods
from .observer import ObserverMethods
from .shared_queue import add_job, assignment_on_shared, route_on_shared
from .stubs import stub_function, stub_specification


class JobOptions(QueueOptions[dict[str, Any]], total=False):
    """The options of ``Queue``, and those of ``assign_queue`` that apply to a function."""

    group: str | None
    priority: int
    queue: Queue[Any] | str | None
    formerly: str | Sequence[str] | None
    timeout: Duration | None
    concurrency: int | None
    processes: int | None
    max_concurrency: int | None
    dedicated: bool
    thread_safe: bool
    prefetch: int | None
    recycle_events: int | None
    recycle_memory: int | None
    once: bool
    using: str | None
    keep_results: Duration | None
    burst: tuple[Duration, Duration]
    steady: tuple[Duration, Duration]
    every: Duration | ScheduleTimes | None
    missed: Missed
    retry_rules: Mapping[type[Exception], RetryRule] | None


class Job[**P, R](ObserverMethods[R], Protocol):
    """A function that is decorated with ``@job``. Calling it runs it at once, in this process.

    Functions such as ``find_jobs`` take a job in place of its queue.

    Attributes:
        queue: The job's queue.
    """

    queue: Queue[dict[str, Any]]
    __name__: str

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    def enqueue_many(self, calls: Iterable[Mapping[str, Any] | tuple[Any, ...]], /) -> list[str]: ...
    async def aenqueue_many(self, calls: Iterable[Mapping[str, Any] | tuple[Any, ...]], /) -> list[str]: ...
    def with_options(self, **options: Unpack[EnqueueOptions]) -> Enqueuer[P]: ...
    def set_limits(self, **options: Unpack[LimitOptions]) -> None: ...
    async def aset_limits(self, **options: Unpack[LimitOptions]) -> None: ...


document_methods(Job)


class _JobDecorator(Protocol):
    def __call__[**P, R](self, function: Callable[P, R], /) -> Job[P, R]: ...


@overload
def job[**P, R](function: Callable[P, R], /) -> Job[P, R]: ...
@overload
def job(name: str | None = None, *, remote: bool = False, **options: Unpack[JobOptions]) -> _JobDecorator: ...
def job(name: Any = None, *, remote: bool = False, **options: Any) -> Any:
    """Makes the decorated function a job, which a worker runs in the background::

        @job(max_attempts=5)
        def send_invite(user_id: int) -> None: ...

    ``send_invite.enqueue(7)`` then validates the arguments against their annotations, and stores them as JSON. A
    worker calls the function with them.

    Write ``@job``, or ``@job(…)`` with options. The function may be async, and gets the methods of ``Job``.

    Args:
        name: The name of the job and of its own queue, by default that of the function.
        remote: True declares a stub, through which you enqueue, observe and cancel a job of another service. No
            worker runs its body. Give it that job's name, parameters, ``version``, ``queue`` and keys.

    Other Parameters: Retries and timeouts
        max_attempts: The job becomes a dead letter after this many failed attempts, including crashes. The default is
            10.
        backoff: The longest delay before the first retry. The default is 5 seconds. This maximum doubles with each
            retry until it reaches an hour, and the worker picks a random delay below it. You can also give a list of
            delays, such as ``[5, 300, 7200]``, each of up to a year. The last one repeats, and jitter shortens each
            by up to 10 %.
        retry_for: For how long after its first failure the job is retried. Then it becomes a dead letter.
            If you give no ``max_attempts``, the job may have any number of attempts in that time.
        retry_rules: Overrides these three options for certain exceptions and their subclasses.
            ``{InvalidAddress: RetryRule(max_attempts=1)}`` makes the job a dead letter at once.
        max_crashes: The job becomes a dead letter after it has crashed this many processes. A kill at the time limit
            counts only towards ``max_attempts``. A job that kills whole workers kills up to three more than this, and
            other jobs may wait while Postroom finds it. The default is 3.
        timeout: How long one attempt may take, or None for no limit. Then ``TimeLimitReached`` is raised in
            the job, or an async job's task is cancelled. If it does not end, its process is killed, by default 8
            seconds later. The default is 300 seconds.
        expires: After this time, a waiting job is discarded instead of started or retried. The time begins
            after any delay and ``debounce_max``. ``with_options`` can override it. By default, jobs do not expire.

    Other Parameters: Workers and queues
        group: Says which workers run the job: ``postroom worker low`` serves the group ``"low"``, and ``--exclude
            low`` everything else. The job keeps its own queue and all its options.
        priority: The job's importance compared with other jobs, from -2 to 2. The default is 0. A busy worker prefers
            higher priorities, but starves no job. The ``priority`` of ``with_options`` applies only within a queue.
        queue: A ``Queue`` or a name. The job shares that queue with others, and has none of its own. The jobs share
            the queue's limits, which you give to the ``Queue``, and their ``concurrency``. Each keeps its own time
            limit, retries, version, ``cost``, ``unique_by``, ``once`` and ``keep_results``. They cannot have
            ``every``.
        formerly: The job's previous name, or a list of them. Workers forward the calls that wait under such a name,
            and ``status``, ``result`` and ``cancel`` find them. For a job that has left a shared queue, write
            ``"queue/name"``. It cannot be combined with ``order_by``.

    Other Parameters: Schedules
        every: A schedule: a duration such as ``"5m"``, or the result of ``cron``. One job is enqueued at each
            scheduled time, however many workers run. After a crash, it may be enqueued twice with the same id. Each
            parameter of the function needs a default. By default, runs do not overlap.
        missed: Says what happens to the times that passed while no worker ran. By default, only the ``"latest"`` gets
            a job. ``"all"`` enqueues one for each, up to 1,000, and ``"none"`` skips them.

    Other Parameters: Limits and order
        limit: How many jobs may run at the same time, on all workers together.
        rate: How many jobs may start on all workers together, evenly spread, as in ``"100/m"`` (s, m, h, d) or
            ``"100/10s"``.
        cost: What a call costs, such as the tokens of a language model: the name of a parameter, or a function that
            gets a dict of the arguments and returns a number of at least 0. It needs ``cost_rate``.
        cost_rate: What the jobs that start may cost on all workers together, as in ``"60000/m"``. It holds beside
            ``rate``. ``enqueue`` raises ``WrongPayload`` for a call that costs more than the whole amount.
        limit_by: A key, such as the customer, to which ``limit``, ``rate`` and ``cost_rate`` apply separately. The
            keys take turns. Give the name of a parameter, a tuple of such names, or a function that gets a dict of
            the arguments. The same forms work for ``fair_by``, ``order_by`` and ``unique_by``.
        total_limit: Like ``limit``, but always for the whole queue, even with ``limit_by``.
        total_rate: Like ``rate``, but always for the whole queue.
        fair_by: A key, such as the customer. Customers take turns, and a customer who is alone gets every worker. If
            you also give ``limit_by``, it must be the same key.
        priorities: Allows every ``priority`` in ``with_options``. You do not need it if the job has a key or a limit.
        order_by: Names the parameter whose jobs must stay in order. For example, with ``order_by="account"``, the
            jobs of each account run one at a time, in the order in which they were enqueued. The later ones wait
            while a failed job is retried. It cannot be combined with ``unique_by``.

    Other Parameters: Duplicates
        unique_by: Names the parameter that identifies duplicates. For example, with ``unique_by="page"``, three
            waiting jobs for page 7 become one job. Jobs of different tenants are never merged.
        keep: Says which of the duplicates runs. By default, it is the ``"latest"`` of those that wait. With
            ``"first"``, a new job is skipped while another waits, runs or awaits a retry.
        debounce: With ``unique_by``, a job waits until no duplicate has arrived for this long.
        debounce_max: Duplicates can postpone a job by at most this time. The default is 10 times
            ``debounce``.
        once: Runs the job in a transaction of Django or SQLAlchemy that records its id for 7 days, so that its writes
            to that database take effect exactly once. So do the jobs that it enqueues, but not emails, files or calls
            to other services. Callbacks after the commit run at most once. It cannot be combined with ``unique_by``.
        using: The alias of Django's database for ``once``, if it is not the default one.

    Other Parameters: Concurrency and processes
        max_concurrency: The most jobs that one worker runs at once, up to 1,000. ``postroom worker`` grows to it
            while that helps, within its budgets. The default is its ``--max-concurrency``, or 64. It cannot be
            combined with ``concurrency`` or ``processes``.
        concurrency: How many jobs run at once in each process, on threads or as async tasks, up to 1,000. Without it
            and ``processes``, ``postroom worker`` chooses both by itself. If you give only one of the two, the other
            is 1.
        processes: How many of a worker's processes run these jobs, up to 256. See ``concurrency``.
        thread_safe: False runs each job alone in its process, and a plain function on the main thread. Use it for
            ``os.environ`` and other state of the whole process. It excludes ``concurrency`` above 1. On a
            shared queue it applies to all jobs, and overrides another job's ``concurrency`` with a warning.
        dedicated: The queue shares no process with others, and gets its own program in the files of ``postroom
            deploy``.
        prefetch: How many jobs a worker holds. By default it holds about one second of work, and at least as many
            jobs as can run at once. That default stops at 500, or at four times the concurrency if that is more.
        recycle_events: A worker replaces a process that runs this job after this many jobs, including those of other
            queues. Use it for code that leaks memory.
        recycle_memory: A worker replaces such a process when it uses this many bytes of memory.

    Other Parameters: Arguments
        version: The version of the arguments, 1 at first. A job with a newer version waits for a worker with newer
            code.
        upgrade: ``upgrade(data, version)`` converts the parsed JSON of an older version's arguments. It is required
            if ``version`` is above 1.
        max_bytes: ``enqueue`` refuses arguments whose JSON is larger. It is 1 MiB by default, and at most 16 MiB.

    Other Parameters: Results, history and monitoring
        keep_results: For how long the job's result, which must be JSON, and its output are kept: in the
            broker, or with RabbitMQ in the application's database. By default they are not kept.
        search_by: Up to 10 arguments or their fields by which finished jobs can be found in the history, as in
            ``["order", "customer.email"]``.
        keep_details: The history also keeps the arguments, the log lines and the traceback of each attempt.
            If this is left out, the setting ``keep_details`` decides. False opts out of that setting.
        burst: The warning and critical thresholds of ``postroom check queues`` for a backlog that is under 5 minutes
            old, as estimated drain times. The default is (120, 240).
        steady: The same thresholds for an older backlog. The default is (30, 60).

    Raises:
        DeclarationError: The function cannot be a job, or an option is invalid.
    """
    if callable(name):
        return _declare(None, options, name, remote=remote)
    return partial(_declare, name, options, remote=remote)


def _declare(name: str | None, options: dict[str, Any], function: Any, *, remote: bool) -> Any:
    function = stub_function(function) if remote else function_to_declare(function)
    define = _define_stub if remote else _define
    with declaring_function(function):
        try:
            add_methods(define(name, options, function))
        except DeclarationError as error:
            refuse_declaration(error)
    return function


def _define(name: str | None, options: dict[str, Any], function: Any) -> JobDefinition:
    """Registers a job, and returns its definition. Raises DeclarationError."""
    signature = _signature(name, options, function)
    name = function.__name__ if name is None else name
    is_periodic = options.get("every") is not None
    arguments = Arguments(name, signature)
    payload = _payload(function, signature, arguments, is_periodic=is_periodic)
    declared_function = DeclaredFunction(function)
    handler = _handler(declared_function, arguments, is_once=bool(options.get("once")))
    shared = options.get("queue")
    if shared is None:
        specification = Specification.parse(Api.JOB, f"queue {name!r}", options)
        queue = Queue(name, payload, **specification.select(Scope.QUEUE))
        assignment = make_assignment(queue, handler, specification, DeclaredBy.JOB, option_place=OptionPlace.JOB)
    else:
        specification = Specification.parse(Api.JOB, f"job {name!r}", options)
        assignment = assignment_on_shared(shared, name, payload, handler, specification)
    has_own_queue = any(OPTIONS[option].needs_own_queue for option in options)
    definition = JobDefinition(
        declared_function, arguments, assignment.route, has_own_queue=has_own_queue, is_periodic=is_periodic
    )
    assignment = structs.replace(assignment, calls=definition)
    claim_former_addresses(assignment)
    if shared is None:
        register(assignment)
    else:
        add_job(assignment)
    return definition


def _define_stub(name: str | None, options: dict[str, Any], function: Any) -> JobDefinition:
    """Registers the stub of a job, and returns its definition. Raises DeclarationError."""
    signature = _signature(name, options, function)
    name = function.__name__ if name is None else name
    subject = f"job {name!r}"
    specification = stub_specification(subject, Specification.parse(Api.JOB, subject, options))
    arguments = Arguments(name, signature)
    payload = _payload(function, signature, arguments, is_periodic=False)
    route: Route[Any]
    if (shared := options.get("queue")) is None:
        refuse_stub(name)
        route = Queue(name, payload, **specification.select(Scope.QUEUE))
    else:
        route = route_on_shared(shared, name, payload, specification)
        refuse_stub(route.name)
    register_stub(route)
    route.queue.is_shared = shared is not None
    return JobDefinition(DeclaredFunction(function), arguments, route, has_own_queue=True, is_periodic=False)


def _payload(
    function: Any, signature: inspect.Signature, arguments: Arguments, *, is_periodic: bool
) -> DeclaredPayload:
    subject = f"job {function.__qualname__}"

    def read_codec() -> Codec[Any]:
        if arguments.takes_any_keyword:
            return codec_of_job(subject, function, signature)
        if is_periodic and not signature.parameters:
            return Codec(Any)  # It gets the schedule's ticks.
        return Codec(payload_type(subject, function, signature))

    return DeclaredPayload(read_codec, function)


def _signature(name: object, options: Mapping[str, Any], function: Any) -> inspect.Signature:
    """Returns the function's signature. Raises DeclarationError if it cannot be a job with these options."""
    if not inspect.isfunction(function):
        raise DeclarationError(f"{function!r} cannot be a job: write @job above a function")
    subject = f"job {function.__qualname__}"
    if not isinstance(name, str | None):
        raise DeclarationError(
            f"{subject} takes a name first, and was given {name!r}: to share a queue, write @job(queue=…)"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise DeclarationError(f"{subject} is a generator, so calling it would run nothing: remove its yield")
    for option in options:
        if option in OPTIONS and option not in option_names(Api.JOB):
            raise DeclarationError(f"{subject} has no option {option!r}: {OPTIONS[option].refusal(Api.JOB)}")
    check_names(subject, options, option_names(Api.JOB), DeclarationError)
    signature = signature_of(function)
    required = [
        name
        for name, parameter in signature.parameters.items()
        if parameter.default is parameter.empty and parameter.kind is not parameter.VAR_KEYWORD
    ]
    if options.get("every") is not None and required:
        raise DeclarationError(
            f"{subject} has a schedule, which passes no arguments: give {', '.join(required)} a default, or set a "
            "schedule with arguments through Schedules"
        )
    return signature


def _handler(declared_function: DeclaredFunction, arguments: Arguments, is_once: bool) -> Callable[[Any], Any]:
    """Returns the handler of a job's queue. Flows are imported only when one calls the job."""
    # A coroutine would run outside the transaction of ``once``, so the executor has to refuse it.
    call = declared_function.call_directly if is_once else declared_function.call

    def consume(payload: Any) -> Any:
        headers = _headers()
        if h.STEP_OPTIONS in headers:
            return for_job(declared_function.function, call, arguments, payload).run()
        args, keywords = arguments.as_called(payload, headers)
        return call(args, keywords)

    async def consume_async(payload: Any) -> Any:
        headers = _headers()
        if h.STEP_OPTIONS in headers:
            step = for_job(declared_function.function, declared_function.call_async, arguments, payload)
            return await step.run_async()
        args, keywords = arguments.as_called(payload, headers)
        return await declared_function.call_async(args, keywords)

    handler = consume_async if inspect.iscoroutinefunction(declared_function.function) else consume
    name_after(handler, declared_function.function)
    vars(handler).update(function=declared_function.function)
    return handler


def _headers() -> Headers:
    attempt = running.get()
    return {} if attempt is None else attempt.messages[0].headers
