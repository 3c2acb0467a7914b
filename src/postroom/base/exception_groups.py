"""Finds what has gone wrong inside an exception group, such as those of asyncio's, AnyIO's and Trio's task groups."""

from postroom.base.signals import Retry
from postroom.base.system.durations import in_seconds


def sole_cause(error: BaseException) -> BaseException:
    """Returns the one cause of an exception group. Any other exception, and a group with several, is returned as is.

    Exceptions of the same class are one cause, and the first stands for them. So are all kinds of ``Retry``, for
    which the one with the longest delay stands."""
    members = members_of(error)
    retries = [member for member in members if issubclass(type(member), Retry)]
    if len(retries) == len(members):
        return max(retries, key=_patience)
    if all(type(member) is type(members[0]) for member in members):
        return members[0]
    return error


def members_of(error: BaseException) -> list[BaseException]:
    """Returns the exceptions in a group and in its nested groups, in their order, or else only the exception itself.
    A subclass of ``ExceptionGroup`` is not opened, because it names an error of its own."""
    members = []
    pending_errors = [error]
    while pending_errors:
        member = pending_errors.pop()
        if type(member) is ExceptionGroup or type(member) is BaseExceptionGroup:
            pending_errors += reversed(member.exceptions)
        else:
            members.append(member)
    return members


def stems_from(error: BaseException | None, origin: BaseException) -> bool:
    """Returns whether ``error`` is ``origin``, or has it among its members, causes and contexts."""
    pending, seen = [error], set()
    while pending:
        error = pending.pop()
        if error is not None and id(error) not in seen:
            seen.add(id(error))
            pending += [error.__cause__, error.__context__, *members_of(error)]
    return id(origin) in seen


def _patience(retry: BaseException) -> tuple[float, bool, bool]:
    """Orders retries by their delay, and then by how much they hold."""
    assert isinstance(retry, Retry)
    try:
        return in_seconds(retry.after) or 0.0, retry.hold == "queue", bool(retry.hold)
    except Exception:  # noqa: BLE001 - The application may have changed or left out these attributes.
        return 0.0, False, False
