"""Works out how long the declared handlers need to finish their events at a shutdown."""

from postroom.base.settings import MAX_GRACE
from postroom.core.runtime.runtime import current

from . import registry
from .assign import DEFAULT_TIMEOUT


def needed_grace() -> float:
    """Returns the longest time limit that the application declares, up to ``MAX_GRACE``, or 0 if it declares none.
    The default time limit says nothing about an event, so it does not count."""
    needed = 0.0
    for name, assignment in registry.assignments().items():
        if current().extensions.policy(name, assignment.extensions).delays_shutdown:
            return MAX_GRACE
        for job in assignment.jobs.values() or [assignment]:
            is_bundled = job.target.__module__.startswith("postroom.") and not getattr(job.target, "is_job", False)
            # The default is this very object. A declared timeout=300 is equal to it, but not identical.
            if job.options.timeout is not DEFAULT_TIMEOUT and not is_bundled:
                needed = max(needed, job.options.timeout or MAX_GRACE)
    return min(needed, MAX_GRACE)
