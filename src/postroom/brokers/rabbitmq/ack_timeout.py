"""RabbitMQ's acknowledgement timeout, which its settings call ``consumer_timeout``."""

import re
from typing import Final

from postroom.brokers.session import InHandLimit

# RabbitMQ redelivers an event that is not acknowledged within consumer_timeout. We ask for the largest value that
# every version accepts, in milliseconds, so that only the handler's own time limit ends a job.
CONSUMER_TIMEOUT: Final = 2**31 - 1
DEFAULT_TIMEOUT: Final = 1800.0  # seconds: RabbitMQ's own setting. A client cannot read it
LIFTED_SINCE: Final = (4, 3)  # from this version on, a consumer may set its own

_HOW_TO_RAISE_TIMEOUT: Final = (
    "set consumer_timeout in rabbitmq.conf to more milliseconds than a job takes (consumer_timeout = 86400000 is a"
    " day) and restart the node, or, from RabbitMQ 3.12 on, set a policy with consumer-timeout"
)
TIMEOUT_ADVICE: Final = (
    ". A job took longer than that timeout. It continues, and its outcome counts when RabbitMQ delivers it again. "
    f"To prevent this, {_HOW_TO_RAISE_TIMEOUT}"
)


def parse_version(version: str) -> tuple[int, ...]:
    """Returns the major and minor version: ``(3, 10)`` for ``3.10.8``."""
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


def in_hand_limit(version: str) -> InHandLimit | None:
    """Returns the acknowledgement timeout of this RabbitMQ version, or None if consumers can override it."""
    if parse_version(version) >= LIFTED_SINCE:
        return None
    return InHandLimit(
        DEFAULT_TIMEOUT,
        f"RabbitMQ {version} hands a job out again that a worker holds for longer than its consumer_timeout, which is"
        f" 30 minutes unless you have raised it: {_HOW_TO_RAISE_TIMEOUT}, or give the job a lower timeout",
    )
