"""The only way from features and integrations into ``core`` and ``brokers``. ``make check`` refuses any other.

It is not public. Before you add a name, try to move it to its only user, or into ``base`` if it needs no queue,
broker or running event, or to make it a method of a type that is here already.

To attach to the core
    Subclass ``Extension``, whose hooks get or return an ``Attempt``, a ``Handler``, a ``CancelRequest``, an
    ``Ending`` with its ``Cause``, an ``Interest``, an ``Erasure``, a ``QueuePolicy`` with its ``PoolRequest``, or a
    ``PlannedSchedule`` with its ``ScheduledCall``. A ``Builtin`` says when it is loaded, and a ``Chore`` deletes what
    has expired.
    An erasure has a ``Stage``, and names its jobs by ``job_key``, whose queue may be ``DJANGO_TASKS``.
    ``ConsumeMiddleware`` is an extension that surrounds each attempt with a context manager.
    ``load_context`` may raise ``ContextGone``, and ``await_in_event_context`` applies what it has loaded to a task.
To reach the process's state
    ``current`` returns the ``Runtime``, and ``settings`` and ``broker`` its parts. ``new_broker`` makes another
    broker. ``settings_without_broker`` is for code that must work without one, and ``setting`` reads just one.
    ``start_runtime`` replaces the runtime, and leaves the previous one connected.
    ``UnconfirmedRetry`` ends an attempt that may have had its effect, and ``count_unconfirmed`` counts those.
    ``current_attempt`` and the variable ``running`` have the caller's attempt, whose ``StepReport`` goes to the
    history, and whose ``LastWrite`` is stored after it. ``await_on_loop`` lets a synchronous handler await something.
    ``as_addressed`` spells a mail's recipients as a search expects them in that report.
    ``current_tenant`` returns the caller's tenant, in async code within ``in_callers_context`` or a function
    ``with_callers_context``. ``may_be_vague`` says whether jobs can have more.
To declare a queue
    ``OPTIONS`` defines each option with its ``Scope``, and ``option_names`` lists those of an ``Api``. Their typed
    signatures are ``QueueOptions`` and ``HandlerDecorator``. ``resolve_queue`` finds or declares a handler's queue.
    ``inherit_options`` and ``merge_jobs`` are for shared queues, whose errors end in ``USE_A_GROUP``. From a parsed
    ``Specification``, ``make_assignment`` makes an ``Assignment``, which ``register`` stores. A job's function has
    the attribute ``DEFINITION``. A function that declares on the application's behalf is marked with ``declares``,
    and reports mistakes with ``refuse_declaration``. A job's code is entered in ``queues_by_code``.
    ``accepts_ticks`` says whether a type of payload can have a schedule. ``declaring_function`` locates a
    declaration behind a project's own decorator. ``LimitOptions`` are the arguments of ``set_limits``.
    ``register_stub`` says that another service serves a queue, which then ``is_remote``. ``refuse_stub`` checks
    beforehand that it has no handler here.
    An assignment's ``preflight`` may raise ``MissingFunction``.
    A ``DeclaredPayload`` reads a queue's type from annotations as soon as it can.
    ``DeclaredBy`` says what has declared a handler, and ``OptionPlace`` where its options are written.
To find a declaration
    ``find_queue`` takes a ``QueueLike``, and ``find_route`` returns its ``Route``. ``routes`` lists them all.
    ``find_assignment`` and ``assignments`` return handlers. ``job_modules`` and ``is_own_package`` say which modules
    belong to the application, and ``import_job_module`` imports one of the former.
For a job or a flow that was renamed or moved
    An ``Address`` says where calls are stored. ``claim_former_addresses`` records the ``stated_addresses`` of the
    option ``formerly``. ``former_addresses`` and ``addresses_in_use`` say where else to look for a call, and
    ``id_at`` under which id. ``former_jobs`` and ``names_of_flow`` lead from a former name to the present one.
    ``cancel_replaced`` and ``acancel_replaced`` complete an enqueue with ``replace=True``.
To publish
    ``message_of`` and ``messages_of`` make messages with ``PublishOptions``, and ``send`` or ``asend`` sends them.
    ``plain_message_of``, ``new_message``, ``content_of_stored``, ``nearest_priority``, ``delay_in_seconds``,
    ``delay_in_broker``, ``send_messages`` and ``asend_messages`` do parts of that. ``typed_payload_checks`` see the
    JSON that somebody has typed. ``tenants_message_of`` is for a payload that depends on the tenant.
    ``refuse_async`` guards a blocking function. ``joins_at_call`` and
    ``in_callers_transaction`` tie an async one to its caller's transaction, and ``uncommitted`` says whether that
    transaction still holds an event.
To use the broker
    ``Broker``, with ``Figures``, ``InspectedEvent``, ``SweepAction``, ``CancelMode``, ``ResultsTable`` and
    ``Transactions``, and its errors ``MissingQueue`` and ``ValueRefused``. A ``TypedStream`` has ``DecodedEntry``s of
    one type. ``last_attempt`` reads a ``RecordedAttempt`` from the history, with a ``LogLine`` for each kept line.
    ``read_closure`` finds the pause or hold for which an event waits.
    ``check_broker_url`` validates a URL without loading its broker. ``unserved_queues`` finds events that wait for no
    worker, and ``forward_events`` moves them.
    ``cancel`` carries out a ``CancelRequest``. ``former_id_in_broker`` and ``may_belong_to`` find a tenant's job that
    release 0.11 has stored.
To connect an ORM
    Implement ``ApplicationDatabase``, with its ``InboxStore``, ``AsyncBridge`` and ``UncommittedPublish``. A
    ``QueueOperation`` is a publish or a cancellation, which joins a ``Transaction``; ``join_transaction`` does that
    for a connection. Each outbox is an ``OutboxSource`` that opens an ``OutboxDatabase``: see ``relayed_sources``.
    Before a lookup, ``publish_unrelayed`` lets it see what a test has enqueued.
    ``relay_of_process`` and ``wake_after_session`` relay what was committed. ``StatementScope`` and
    ``StatementWatch`` let a time limit cancel a statement.
To take a ``Duration``
    ``in_seconds`` and ``setting_in_seconds`` parse it, and ``DURATION_FORMS`` is the advice in an error.
To work in batches
    A ``BatchThread`` serves the requests of other threads and of asyncio tasks.
To interrupt async code
    An ``OffloadScope`` ends what a cancelled task has handed to threads, pools and child processes.

``role_of``, ``has_flows`` and ``owning_queue`` say what a queue is for. ``deciding_error_of_attempt`` finds the one
cause of a handler's exception group, and ``needs_main_thread`` recognizes an error that restarts a job there.

The other names are public ones of ``postroom``, which imports the features and so cannot be imported by them. Every
name is imported on first use, so a process loads only what it needs.
"""

# Each import below is an export.
# mypy: implicit-reexport
# ruff: noqa: F401

lazy from postroom.base.signals import UnconfirmedRetry
lazy from postroom.base.system.batch_thread import BatchThread
lazy from postroom.base.system.durations import DURATION_FORMS, Duration, in_seconds, setting_in_seconds
lazy from postroom.base.text.advice import DeclaredBy, OptionPlace
lazy from postroom.base.wire.headers import count_unconfirmed
lazy from postroom.base.wire.mail import as_addressed
lazy from postroom.base.wire.steps import StepReport
lazy from postroom.brokers.base import Broker
lazy from postroom.brokers.connect import check_broker_url
lazy from postroom.brokers.interface.dead_letters import SweepAction
lazy from postroom.brokers.interface.inspection import Figures, InspectedEvent, MissingQueue
lazy from postroom.brokers.interface.publishing import ValueRefused
lazy from postroom.brokers.interface.storage import ResultsTable
lazy from postroom.brokers.lines.closures import read_closure
lazy from postroom.brokers.questions import CancelMode
lazy from postroom.brokers.transactions import Transactions
lazy from postroom.brokers.typed_stream import DecodedEntry, TypedStream
lazy from postroom.core.executor.main_thread import needs_main_thread
lazy from postroom.core.executor.offloading import OffloadScope
lazy from postroom.core.history.attempt import LogLine, RecordedAttempt
lazy from postroom.core.history.store import last_attempt
lazy from postroom.core.outbox.after_commit import wake_after_session
lazy from postroom.core.outbox.connection import join_transaction
lazy from postroom.core.outbox.database import OutboxDatabase
lazy from postroom.core.outbox.rows import Transaction
lazy from postroom.core.publish.caller_transaction import in_callers_transaction, joins_at_call
lazy from postroom.core.publish.cancel import acancel_event, acancel_replaced, cancel, cancel_event, cancel_replaced
lazy from postroom.core.publish.messages import (
    PublishOptions,
    content_of_stored,
    delay_in_seconds,
    message_of,
    messages_of,
    nearest_priority,
    new_message,
    plain_message_of,
    tenants_message_of,
    typed_payload_checks,
)
lazy from postroom.core.publish.publish import (
    aqueue_json_publish,
    asend,
    asend_messages,
    delay_in_broker,
    queue_json_publish,
    refuse_async,
    send,
    send_messages,
)
lazy from postroom.core.publish.uncommitted import uncommitted
lazy from postroom.core.queues.assign import (
    Assignment,
    HandlerDecorator,
    MissingFunction,
    accepts_ticks,
    assign_queue,
    make_assignment,
    register,
    resolve_queue,
)
lazy from postroom.core.queues.dead_letter import on_buried
lazy from postroom.core.queues.declared_payload import DeclaredPayload
lazy from postroom.core.queues.declaring import declares, declaring_function, refuse_declaration
lazy from postroom.core.queues.discovery import import_job_module, job_modules
lazy from postroom.core.queues.former_names import (
    Address,
    addresses_in_use,
    claim_former_addresses,
    former_addresses,
    former_jobs,
    id_at,
    names_of_flow,
    stated_addresses,
)
lazy from postroom.core.queues.handler_classes import BatchWorker, Worker
lazy from postroom.core.queues.merging import USE_A_GROUP, inherit_options, merge_jobs
lazy from postroom.core.queues.middleware import ConsumeMiddleware, around_consume
lazy from postroom.core.queues.old_data import former_id_in_broker, may_belong_to
lazy from postroom.core.queues.option_table import OPTIONS, Api, Scope, option_names
lazy from postroom.core.queues.project import is_own_package
lazy from postroom.core.queues.queue import LimitOptions, Queue, QueueLike, QueueOptions, Route
lazy from postroom.core.queues.registry import (
    DEFINITION,
    assignments,
    deciding_error_of_attempt,
    find_assignment,
    find_queue,
    find_route,
    routes,
)
lazy from postroom.core.queues.roles import has_flows, owning_queue, role_of
lazy from postroom.core.queues.specification import Specification
lazy from postroom.core.queues.stubs import is_remote, refuse_stub, register_stub
lazy from postroom.core.relay.background_relay import relay_of_process
lazy from postroom.core.relay.operations import QueueOperation
lazy from postroom.core.relay.sources import OutboxSource, publish_unrelayed, relayed_sources
lazy from postroom.core.relay.stray_calls import forward_events, unserved_queues
lazy from postroom.core.runtime.attempt import (
    Attempt,
    LastWrite,
    current_attempt,
    current_event,
    queues_by_code,
    running,
)
lazy from postroom.core.runtime.database import ApplicationDatabase, AsyncBridge, InboxStore, UncommittedPublish
lazy from postroom.core.runtime.ending import Cause, Ending, Interest
lazy from postroom.core.runtime.erasure import Erasure, Stage
lazy from postroom.core.runtime.event_context import await_in_event_context
lazy from postroom.core.runtime.extension import (
    CancelRequest,
    Chore,
    ContextGone,
    Extension,
    Handler,
    PlannedSchedule,
    PoolRequest,
    QueuePolicy,
    ScheduledCall,
)
lazy from postroom.core.runtime.extensions import Builtin
lazy from postroom.core.runtime.found_jobs import DJANGO_TASKS, job_key
lazy from postroom.core.runtime.handler_loop import await_on_loop
lazy from postroom.core.runtime.runtime import (
    Runtime,
    broker,
    current,
    new_broker,
    setting,
    settings,
    settings_without_broker,
    start_runtime,
)
lazy from postroom.core.runtime.statements import StatementScope, StatementWatch
lazy from postroom.core.runtime.tenant import (
    current_tenant,
    in_callers_context,
    may_be_vague,
    with_callers_context,
)
