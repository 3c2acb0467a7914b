"""The secrets that the job in the current context has received.

A job without secrets does no work here. Its context inherits a placeholder, which its first secret replaces.
"""

from collections import deque
from contextvars import ContextVar
from functools import cache
from itertools import chain
from typing import Final
from weakref import WeakSet

lazy from .log_records import mask_log_records
lazy from .masker import Masker, forms_of

MAX_FIRST: Final = 10_000
"""How many of a job's secrets are masked throughout. Its arguments are the first that it receives."""
MAX_LATEST: Final = 1000
"""How many of any further ones are masked, counted from the latest."""


class _Secrets:
    """The secrets of one job, or of one batch."""

    def __init__(self) -> None:
        self._first: dict[str | bytes, set[bytes]] = {}
        self._latest: deque[set[bytes]] = deque(maxlen=MAX_LATEST)

    def add(self, value: str | bytes) -> None:
        if value in self._first:
            return
        if len(self._first) < MAX_FIRST:
            self._first[value] = forms_of(value)
        else:
            self._latest.append(forms_of(value))

    def forms(self) -> set[bytes]:
        """Returns what to search for. It reads copies, because another thread of the job may add a secret."""
        return set(chain(*self._first.copy().values(), *self._latest.copy()))


_NONE_YET: Final = _Secrets()
_current: Final[ContextVar[_Secrets | None]] = ContextVar("postroom_secrets", default=None)
_of_running_jobs: Final[WeakSet[_Secrets]] = WeakSet()


def expect_jobs() -> None:
    """Prepares the current context, of which each job will get a copy. Secrets are noted only in these copies."""
    _current.set(_NONE_YET)


def is_in_job() -> bool:
    return _current.get() is not None


def share_with_copies() -> None:
    """Lets this job see the secrets that will be noted in copies of its context, as on another thread."""
    if _current.get() is _NONE_YET:
        _current.set(_Secrets())


def note(value: str | bytes) -> None:
    """Has a value masked for the rest of the current job. It does nothing outside a job."""
    share_with_copies()
    secrets = _current.get()
    if secrets is None:
        return
    _mask_log()
    secrets.add(value)
    _of_running_jobs.add(secrets)


def masker() -> Masker | None:
    """Returns a masker for the secrets of the current job, or None if it has none. A thread that a job has started
    may lack the job's context, so outside a job the secrets of all running jobs are masked."""
    if not _of_running_jobs:
        return None
    own = _current.get()
    jobs = list(_of_running_jobs) if own is None else [own]
    forms = set[bytes]().union(*(secrets.forms() for secrets in jobs))
    return Masker(forms) if forms else None


def masked(text: str) -> str:
    """Returns the text with asterisks for each secret of the current job."""
    job_masker = masker()
    return text if job_masker is None else job_masker.text(text)


def masked_exception(error: BaseException) -> BaseException:
    """Returns the error, or a substitute without the secrets of the current job."""
    job_masker = masker()
    return error if job_masker is None else job_masker.exception(error)


@cache
def _mask_log() -> None:
    mask_log_records(masker)
