"""The list of problems, which the dashboard, ``doctor``, ``check``, alerts and metrics all show.

Failures and expiries outlive their consumer by up to 8 hours, so a restart does not end their problem. A queue
without a handler in the application is checked only for consumers, unless the application has no handlers at all.
RabbitMQ lists such queues only through its management API; without it, those in the metrics of the last 8 hours are
known. Growing memory is reported only on Linux, and not for executors that are recycled.
A shutdown counts as a cut-off only if the consumer itself ends the event.
"""

from .causes import MANY_QUEUES, combine_by_cause
from .finder import ProblemFinder
from .infrastructure import find_policy_problems

__all__ = ["MANY_QUEUES", "ProblemFinder", "combine_by_cause", "find_policy_problems"]
