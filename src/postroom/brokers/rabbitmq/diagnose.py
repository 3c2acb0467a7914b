"""The RabbitMQ checks of ``postroom doctor``, and the warnings about settings that are unsafe in production."""

import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from importlib.metadata import version
from typing import TYPE_CHECKING, Any

from postroom.base.finding import Finding
from postroom.base.formatting import describe_duration, first_line, pluralize
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem, with_cause
from postroom.base.system.threads import on_new_loop
from postroom.base.text.shell import shell_command
from postroom.base.url import is_loopback
from postroom.brokers.shared_findings import no_writes, risk
from postroom.errors import BrokerError, SettingsError

from . import address, adoption, delays, expiry, policies, probes, topology
from .ack_timeout import parse_version
from .amqp.connection import AMQPConnection, NotPermitted
from .browse import QueueBrowser
from .connecting import CannotConnect, reach
from .declaring import HOW_TO_REPLACE, Declaration, DeclarationConflict, flush
from .sender import BLOCKED

if TYPE_CHECKING:
    from .management import Management

MIN_VERSION = (3, 10)


def hosts(broker: address.Address) -> Iterator[Finding]:
    """Yields pika's version, and for each host whether it answers and is recent enough. This needs no login."""
    yield Finding.ok("versions", f"pika {version('pika')}")
    for host, port in broker.hosts:
        subject = f"host {host}:{port}"
        started = time.monotonic()
        try:
            server_version = on_new_loop(partial(_version, host, port, broker), "postroom-control")
        except (BrokerError, SettingsError) as error:
            make_finding = Finding.problem if len(broker.hosts) == 1 else Finding.warning
            yield make_finding(
                subject, f"no RabbitMQ answers: {error}", "is it running, and are host, port and scheme right?"
            )
            continue
        milliseconds = 1000 * (time.monotonic() - started)
        if (parse_version(server_version) or MIN_VERSION) < MIN_VERSION:
            yield Finding.problem(subject, f"RabbitMQ {server_version} is too old", "upgrade it to 3.10 or later")
        else:
            yield Finding.ok(subject, f"RabbitMQ {server_version} answers in {milliseconds:.0f} ms")


async def _version(host: str, port: int, broker: address.Address) -> str:
    async with await reach(host, port, broker) as connection:
        return connection.version


async def adopted_queues(connection: AMQPConnection, queues: list[str], forms: dict[str, str]) -> None:
    """Adds the form of each of the ``queues`` that exists and is adopted to ``forms``. Raises BrokerError."""
    for queue in queues:
        with suppress(DeclarationConflict):
            exists = await connection.counts(queue) is not None
            if exists and (form := await topology.check_queue(connection, queue)):
                forms[queue] = form


def weaker_promises(queue: str, form: str) -> Finding:
    """Returns a warning about the guarantees that an adopted queue of this form lacks."""
    if form == adoption.CLASSIC:
        description = (
            "This is a classic queue. Its waiting jobs are on one node only, and may be lost in a power cut."
            " Jobs that a worker returns, for example at a restart, move to the end of the queue."
        )
    else:
        description = (
            "This is a quorum queue without Postroom's arguments. RabbitMQ 4 deletes a job that is returned more"
            f" than 20 times. To prevent that, a worker moves a job that was returned {adoption.MAX_RETURNS} times"
            " to the end of the queue. Other programs that read the queue do not."
        )
    if form == adoption.CLASSIC:
        command = shell_command(t"rabbitmqctl delete_queue -p VHOST --if-empty {queue}")
    else:  # Quorum queues do not support --if-empty.
        command = shell_command(t"rabbitmqctl delete_queue -p VHOST {queue}")
    return Finding.warning(
        f"queue {queue}",
        description,
        "wait until the queue is empty and only Postroom uses it. Stop its publishers and workers, run"
        f" {command}, and start them again. Postroom then creates its own quorum queue",
    )


def declarations(api: Management | None, foreign: Sequence[str]) -> Iterator[Finding]:
    """Yields findings about the queues' arguments and about policies, or only a warning without the management API.
    The arguments of the ``foreign`` (adopted) queues are not checked. AMQP shows no policies, and only those
    arguments that RabbitMQ compares when a queue is redeclared."""
    if api is None:
        yield Finding.warning(
            "policies",
            "The policies are unknown, because AMQP does not show them. With message-ttl, max-length or expires,"
            " Postroom's queues can lose jobs. With dead-letter-routing-key, they can lose retries.",
            "name RabbitMQ's management API in the setting management, with a user that has the tag monitoring",
        )
        return
    try:
        queues = api.queues()
        queue_rows = api.rows("queues", "name,arguments")
        policy_findings = list(policies.findings(api))
        exchanges = api.rows("exchanges", "name,policy")
    except BrokerError as error:
        yield Finding.problem("management", str(error))
        return
    yield Finding.ok("management", f"{api.url} answers, and lists {pluralize(len(queues), 'Postroom queue')}")
    for queue in queues:
        for declaration in (topology.main_queue(queue), topology.dead_queue(queue)):
            if declaration.name in queue_rows and declaration.name not in foreign:
                wanted = api.names.declaration(declaration.options["arguments"])
                yield from _differences(declaration, wanted, queue_rows[declaration.name].get("arguments") or {})
    yield from policy_findings
    reported_policies = set()
    for name in sorted(exchanges):
        policy = exchanges[name].get("policy")
        is_ours = name in (topology.EXCHANGE, delays.DUE) or name.startswith(delays.LADDER)
        if is_ours and policy and policy not in reported_policies:
            reported_policies.add(policy)
            yield Finding.warning(
                f"exchange {name}",
                f"The policy {policy!r} applies to this exchange. If it sets an alternate-exchange, jobs for a"
                " missing queue count as enqueued.",
                "exclude Postroom's exchanges from the policy's pattern: rabbitmqctl list_policies",
            )


def leaders(
    queues: list[str], run: Callable[[Callable[[AMQPConnection], Awaitable[None]]], None]
) -> Iterator[Finding]:
    """Yields a problem for each idle queue or dead-letter queue that accepts no consumer, and so has no leader.
    ``run`` calls a function with a connection.

    A queue may have no leader if its node was killed while creating it. It then looks empty, and RabbitMQ reports no
    error."""
    for queue in (name for main_queue in queues for name in (main_queue, topology.dead(main_queue))):
        try:
            run(partial(_subscribe_if_idle, queue=queue))
        except CannotConnect:
            return  # the doctor's next question will say why
        except NotPermitted:
            continue  # This account cannot tell.
        except BrokerError as error:
            remedy = (
                "start the RabbitMQ nodes that are down. If none is down, delete the queue, and Postroom creates it"
                " again. The jobs that were in it are lost"
            )
            yield Finding.problem(f"queue {queue}", str(error), remedy)


async def _subscribe_if_idle(connection: AMQPConnection, queue: str) -> None:
    """Subscribes briefly to the queue if it has no events and no consumers. An event that arrives just then is
    requeued. Raises BrokerError."""
    try:
        ready, consumers = await topology.counts(connection, queue)
    except BrokerError:
        return  # the doctor will ask for them too
    if not ready and not consumers:
        browser = await QueueBrowser.on(connection, queue, prefetch=1)
        await browser.channel.close()


async def hazards(connection: AMQPConnection, unchecked: list[str]) -> list[Problem]:
    """Returns the first problem that AMQP reveals, in a list: an alarm, the limit max-queues, or deleted or
    blocked delay queues. A probe that fails is a problem too. If RabbitMQ only refuses it, as it always does for a
    restricted account, a sentence is appended to ``unchecked`` instead."""
    if await _has_alarm(connection):
        return [no_writes(f"RabbitMQ has an alarm: {BLOCKED}", "rabbitmq-diagnostics alarms")]
    try:
        if not await delays.room(connection, 1):
            description = f"The virtual host has reached its limit max-queues. Now {policies.LIMITS['max-queues']}."
            return [policies.hazard("max-queues", description)]
        if deleted := await expiry.deleted_rung(connection):
            description = (
                f"The delay queue {deleted} was deleted. Any delayed jobs and retries in it are lost. Usually a"
                " policy sets expires. Change that policy, and run postroom declare to create the queue again."
            )
            return [policies.hazard("expires on delay queues", description)]
        if blocked := await probes.blocked(connection):
            description = (
                f"Delayed jobs and retries of all queues are held up. A test message did not pass through"
                f" {', '.join(blocked)} within {describe_duration(probes.TIMEOUT)}. Usually one queue has reached a"
                " policy's max-length and refuses its due jobs. A dead-letter-routing-key policy has the same effect."
            )
            return [Problem(Level.WARNING, CheckState.DELAYS_BLOCKED, "delay queues", description, "postroom queues")]
    except BrokerError as error:
        cause = first_line(str(error))
        if not connection.alive:
            description = with_cause("The delay queues were not checked.", cause)
            return [Problem(Level.UNKNOWN, CheckState.CANNOT_CHECK, "broker", description, "postroom doctor")]
        unchecked.append(f"the delay queues were not checked: {cause}")
    return []


async def _has_alarm(connection: AMQPConnection) -> bool:
    """Returns whether RabbitMQ has a memory or disk alarm. It announces one only to a connection that publishes, so
    this sends a notice about no queue, which consumers ignore."""
    channel = await connection.channel()
    channel.publish(topology.CONTROL, "", b"", content_type="text/plain", type="pause")
    with suppress(BrokerError):  # the exchange may be missing or forbidden
        await connection.unless_blocked(flush(channel))
    return connection.blocked


def risks(broker: address.Address) -> Iterator[tuple[str, Finding]]:
    remote = [host for host, _ in broker.hosts if not is_loopback(host)]
    if remote and broker.tls is None:
        yield risk(
            "postroom.W008",
            f"payloads and password can be read on the way to {', '.join(remote)}: amqp:// has no TLS",
            "use amqps://, unless the network is private",
        )
    if broker.user == "guest":
        yield risk(
            "postroom.W009",
            "the account is guest, which every new RabbitMQ has, with all rights and a known password",
            "make an account for the application (rabbitmqctl add_user), name it in the URL, and delete guest",
        )


def _differences(declaration: Declaration, wanted: dict[str, Any], actual: dict[str, Any]) -> Iterator[Finding]:
    for name in sorted(wanted.keys() | actual.keys()):
        if wanted.get(name) != actual.get(name):
            yield Finding.warning(
                f"queue {declaration.name}",
                f"The queue is declared differently. Its {name} is {_format_argument(actual, name)},"
                f" not {_format_argument(wanted, name)}.",
                HOW_TO_REPLACE,
            )


def _format_argument(arguments: dict[str, Any], name: str) -> str:
    return repr(arguments[name]) if name in arguments else "none"
