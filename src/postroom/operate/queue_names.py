"""Lists the known queues and groups, and validates the names that operators type."""

from contextlib import suppress

from postroom.base.formatting import pluralize
from postroom.base.text.advice import DeclaredBy
from postroom.base.text.shell import shell_command
from postroom.base.wire.flow_queues import QueueRole, signals_queue, steps_queue
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import DEAD_SUFFIX
from postroom.brokers.interface.inspection import Figures, MissingQueue
from postroom.core.queues import registry
from postroom.core.queues.former_names import former_queues, stated_addresses
from postroom.core.queues.groups import declared_groups, expand_groups
from postroom.core.queues.roles import owning_queue, role_of
from postroom.errors import BrokerError, UnknownQueue, did_you_mean, job_is_on


def known_queues(broker: Broker) -> list[str]:
    """Returns the sorted names of the queues that the application declares or that exist in the broker."""
    names = {queue.name for queue in registry.queues()} | set(broker.queues())
    if not broker.lists_queues and (former_names := former_queues()):
        names.update(broker.queues_in_use(former_names))
    return sorted(names)


def existing_figures(broker: Broker, queues: list[str]) -> dict[str, Figures]:
    """Returns the figures of those of the queues that the broker has. Raises BrokerError if any cannot be read."""
    figures_by_queue = {}
    for queue, figures in broker.all_figures(queues).items():
        if isinstance(figures, Figures):
            figures_by_queue[queue] = figures
        elif not isinstance(figures, MissingQueue):
            raise figures
    return figures_by_queue


def known_queues_with(broker: Broker, queue: str) -> list[str]:
    """Returns ``known_queues``, and those of the former job or flow ``queue``, which RabbitMQ finds only by name."""
    names = known_queues(broker)
    if queue and queue not in names and broker.has_queue(queue):
        return sorted({*names, *with_flow_queues(broker, queue)})
    return names


def with_flow_queues(broker: Broker, queue: str) -> list[str]:
    """Returns ``queue``, followed by those for its steps and signals if the broker has them from a flow."""
    signals = signals_queue(queue)
    if role_of(signals) is not QueueRole.SIGNALS or not broker.has_queue(signals):
        return [queue]
    steps = steps_queue(queue)
    if role_of(steps) is QueueRole.STEPS and broker.has_queue(steps):
        return [queue, signals, steps]
    return [queue, signals]


def with_helper_queues(broker: Broker, queues: list[str]) -> list[str]:
    """Returns the queues, followed by the known queues of steps and signals of the flows among them."""
    helpers = [name for name in known_queues(broker) if owning_queue(name) in queues]
    return list(dict.fromkeys([*queues, *helpers]))


def with_parts(broker: Broker, queue: str) -> list[str]:
    """Returns ``queue``, followed by the others that run its work: that of a flow's parallel steps, those of its
    former names, or the own queues of Django's tasks. A flow's signals run no code of the application, and a paused
    flow can still be cancelled."""
    assignment = registry.assignments().get(queue)
    if assignment is None:
        return [name for name in with_flow_queues(broker, queue) if name != signals_queue(queue)]
    jobs = (assignment, *assignment.jobs.values())
    former_names = [address.queue for job in jobs for address in stated_addresses(job) if not address.job]
    names = list(dict.fromkeys([queue, *former_names]))
    if assignment.role is QueueRole.FLOW:
        return [part for name in names for part in (name, steps_queue(name))]
    if assignment.declared_by is DeclaredBy.DJANGO_TASKS:
        return [queue, *assignment.companions]
    return [name for name in names if name == queue or broker.has_queue(name)]


def group_names() -> list[str]:
    """Returns the sorted names of the groups that the application declares."""
    return list(declared_groups())


def queues_named(names: list[str]) -> list[str]:
    """Returns these names, with the queues of each group in its place."""
    return expand_groups(names, declared_groups(), registry.assignments())


def require_queues(broker: Broker, name: str) -> list[str]:
    """Returns the queues of the group of this name, or the queue, each ``with_parts``. Raises UnknownQueue."""
    if name not in declared_groups():
        require_queue(broker, name)
    parts = [part for queue in queues_named([name]) for part in with_parts(broker, queue)]
    return list(dict.fromkeys(parts))


def require_queue(broker: Broker, queue: str) -> None:
    """Raises UnknownQueue, with the most similar name, if there is no such queue. Accepts every name that a queue can
    have if RabbitMQ cannot list its queues and no application is loaded."""
    if is_stream(queue):
        raise UnknownQueue(f"{queue!r} is the name of a stream, not of a queue")
    if queue.endswith(DEAD_SUFFIX):
        owner = queue.removesuffix(DEAD_SUFFIX)
        raise UnknownQueue(
            f"{queue!r} has the dead letters of the queue {owner!r}: " + shell_command(t"postroom dead list {owner}")
        )
    names = known_queues(broker)
    if queue in names:
        return
    if not names and not broker.lists_queues:
        return
    if not broker.lists_queues and broker.has_queue(queue):  # Its job may have been renamed or deleted.
        return
    with suppress(BrokerError):
        if queue in broker.without_queue():  # events wait for it, although it was deleted and is not declared
            return
    groups = declared_groups()
    if queue in groups:
        raise UnknownQueue(
            f"{queue!r} is a group: name one of its queues, which {shell_command(t'postroom queues {queue}')} lists"
        )
    if broker.has_foreign_queue(queue):
        raise UnknownQueue(f'another program has created the queue {queue!r}; to use it, declare Queue("{queue}")')
    job_queues = [name for name, assignment in registry.assignments().items() if queue in assignment.jobs]
    hint = job_is_on(queue, job_queues) or did_you_mean(queue, [*names, *groups])
    raise UnknownQueue(f"there is no queue {queue!r}{hint}")


def describe_overdue(count: int) -> str:
    """Returns sentences about events that came due while their queue did not exist."""
    return f"{pluralize(count, 'job')} came due while the queue did not exist. Start its worker, or cancel them."
