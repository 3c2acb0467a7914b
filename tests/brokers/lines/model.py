"""A reference model of the keyed options: which jobs may start, and which are merged away. It knows nothing of lines.

A *scope* is what a limit, a rate, a pause or a hold applies to: the queue, one tenant, or one ordering or unique key.
"""

import math
from dataclasses import dataclass
from itertools import count
from operator import attrgetter

QUEUE = ("queue", None)


@dataclass(frozen=True)
class Options:
    """The keyed options of a queue.

    ``key`` is "order" for ``order_by``, and the value of ``keep`` for ``unique_by``. ``counted`` is the kind of
    scope to which ``limit`` and ``interval`` apply.
    """

    key: str | None = None
    is_fair: bool = False
    counted: str = "queue"
    limit: int = 0
    interval: float = 0
    debounce: float = 0
    debounce_max: float = 0
    total_limit: int = 0
    total_interval: float = 0

    @property
    def kinds(self):
        """The kinds of scopes that the queue has."""
        has_tenants = self.is_fair or self.counted == "tenant"
        return ["queue"] + ["tenant"] * has_tenants + ["key"] * bool(self.key)

    @property
    def key_kind(self):
        """The kind of scope to which holds and the controls of keys apply."""
        return next(kind for kind in ("tenant", "key", "queue") if kind in self.kinds)

    def declared(self, kind):
        if kind == self.counted:
            return {"limit": self.limit, "interval": self.interval}
        if kind == "queue":
            return {"limit": self.total_limit, "interval": self.total_interval}
        return {"limit": 1} if kind == "key" else {}

    def merges(self, job):
        return self.key in ("latest", "first") and not job.is_awaited

    def waits_in_place(self, job):
        """Returns whether the job holds up its key until it is due."""
        return self.key == "order" or self.merges(job)


@dataclass(eq=False)
class Job:
    number: int  # the order of publishing
    tenant: int
    key: int
    due: float
    priority: int = 0
    expires: float = math.inf
    is_awaited: bool = False
    is_retry: bool = False
    arrived_at: float = 0.0
    since: float = 0.0  # when the first of the jobs arrived that it has replaced
    place: int = 0  # the order of arriving
    own_due: float | None = None  # its due time before another job brought it forward
    overtaken_by: Job | None = None  # a newer job of its unique key that has started while this one was running

    def scope(self, kind):
        return QUEUE if kind == "queue" else (kind, getattr(self, kind))


@dataclass
class RateWait:
    """The time after a start in which its scope starts no other job."""

    job: Job | None
    since: float
    interval: float
    is_optional: bool = False


class Model:
    """The expected state of a queue's jobs, rates and controls at the time ``now``."""

    def __init__(self, options, now):
        self.options = options
        self.now = now
        self.delayed = []
        self.arrived = []  # Only workers merge jobs, and none has seen these yet.
        self.returned = []  # The same holds for these.
        self.waiting = []
        self.running = []
        self.duplicates = []  # They are merged away, and a worker must drop them.
        self.replaced_by = {}
        self.raises = 0  # how often a merge has raised the priority at which a key waits
        self.rate_waits = {}  # by scope
        self.controls = {}  # by scope and setting
        self.unseen_controls = set()  # No worker has seen these changes yet.
        self.holds = {}  # by scope: the end
        self.quiet_at = {}  # by key: the end of its debounce
        self._places = count()

    # Which jobs may start

    def in_force(self, scope, setting, options=None):
        """Returns a scope's "limit", "interval" or "paused", or 0."""
        options = options or self.options
        kind = scope[0]
        if kind not in options.kinds:
            return 0
        control = self.controls.get((scope, setting)) if kind in ("queue", options.key_kind) else None
        return control or options.declared(kind).get(setting, 0)

    def obstacle(self, job, *, with_optional=True):
        """Returns why a waiting job does not start now, or None. The narrowest scope is named first."""
        options = self.options
        same_key = [other for other in self.waiting if other.key == job.key]
        if options.key == "order" and any(other.place < job.place for other in same_key):
            return "the order of its key"
        if any(self.now < other.due and options.waits_in_place(other) for other in same_key):
            return "a delay in its key"
        if self.now < self.quiet_at.get(job.key, 0):
            return "the debounce of its key"
        for kind in reversed(options.kinds):
            scope = job.scope(kind)
            if self.in_force(scope, "paused"):
                return f"a pause of its {kind}"
            if 0 < self.in_force(scope, "limit") <= sum(other.scope(kind) == scope for other in self.running):
                return f"the limit of its {kind}"
            wait = self.rate_waits.get(scope)
            if wait and self.now < wait.since + wait.interval and (with_optional or not wait.is_optional):
                return f"the rate of its {kind}"
            if self.now < self.holds.get(scope, 0):
                return f"a hold of its {kind}"
        return None

    def startable(self):
        return [job for job in self.waiting if self.obstacle(job) is None]

    # Which jobs are merged away

    def merge_returned(self):
        while self.returned:
            job = self.returned.pop(0)
            if job.overtaken_by:
                self._replace(job, job.overtaken_by)
            else:
                for other in self._waiting_with(job):
                    if self._competes(other) and not other.is_retry:
                        self._bring_forward(other, job.due)
                self._join(job)
            if job in self.waiting and self.now < job.due:  # A retry has a time of its own, which ends the debounce.
                self.quiet_at.pop(job.key, None)

    def merge_arrived(self):
        while self.arrived:
            job = self.arrived.pop(0)
            job.since = job.arrived_at
            if self.options.debounce and self.options.merges(job) and not job.is_retry:
                self._debounce(job)
            self._share_time(job)
            self._join(job)

    def _waiting_with(self, job):
        return [other for other in self.waiting if other.key == job.key and self.options.key == "latest"]

    def _share_time(self, job):
        """Gives a new job and those that wait with its key the earliest of their times."""
        if job.is_retry or self.now >= job.expires:
            return
        for other in self._waiting_with(job):
            keeps_backoff = other.is_retry and not other.is_awaited and (job.is_awaited or job.number < other.number)
            if (other.is_awaited or self.now < other.expires) and not keeps_backoff:
                self._bring_forward(job, other.due)
                self._bring_forward(other, job.due)

    def _bring_forward(self, job, due):
        job.own_due = job.own_due or job.due
        job.due = min(job.due, due)

    def _competes(self, job):
        return self.options.merges(job) and self.now < job.expires

    def _rival(self, job):
        """Returns the job with which this job would be merged, or None."""
        owners = [other for other in self.running if not other.overtaken_by]
        candidates = owners + self.waiting if self.options.key == "first" else self.waiting
        return next((other for other in candidates if other.key == job.key and self._competes(other)), None)

    def _debounce(self, job):
        rival = self._rival(job)
        if rival and rival.due <= max(self.now, self.quiet_at.get(job.key, 0)):
            job.since = rival.since
        elif rival and self.options.key == "first":
            return  # The rival waits for a time of its own.
        self.quiet_at[job.key] = min(job.arrived_at + self.options.debounce, job.since + self.options.debounce_max)

    def _join(self, job):
        rival = self._rival(job) if self._competes(job) else None
        self.waiting.append(job)
        if rival is None:
            return
        older, newer = sorted([job, rival], key=attrgetter("number"))
        survivor, duplicate = (rival, job) if self.options.key == "first" else (newer, older)
        self.raises += job.priority > rival.priority
        survivor.priority = max(survivor.priority, duplicate.priority)
        self.waiting.remove(duplicate)
        self._replace(duplicate, survivor)

    def _replace(self, duplicate, survivor):
        self.duplicates.append(duplicate)
        self.replaced_by[duplicate] = survivor

    # What happens to jobs

    def enqueue(self, job):
        if job.due <= self.now or self.options.merges(job):
            self._arrive(job, self.now)
        else:
            self.delayed.append(job)

    def advance(self, now):
        self.now = now
        for job in sorted(self.delayed, key=attrgetter("due")):
            if job.due <= now:
                self.delayed.remove(job)
                self._arrive(job, job.due)

    def _arrive(self, job, time):
        job.arrived_at = time
        job.place = next(self._places)
        self.arrived.append(job)

    def start(self, job):
        job.overtaken_by = None
        if self.options.key == "latest" and self._competes(job):
            for other in self.running:
                if other.key == job.key and other.number < job.number and not other.is_awaited:
                    other.overtaken_by = job
        self.waiting.remove(job)
        self.running.append(job)
        for scope in map(job.scope, self.options.kinds):
            self.rate_waits[scope] = RateWait(job, self.now, self.in_force(scope, "interval"))

    def undo_start(self, job, *, is_stopping=False):
        """Refunds the rate of a job that has not run, unless another start has followed.

        If the job's worker is stopping, another worker may release the job first, so the refund is optional.
        """
        for wait in self.rate_waits.values():
            if wait.job is job and is_stopping:
                wait.is_optional = True
            elif wait.job is job:
                wait.interval = 0

    def remove(self, job):
        """Forgets a job that has ended, has expired or was cancelled."""
        for jobs in (self.delayed, self.arrived, self.returned, self.waiting, self.running, self.duplicates):
            if job in jobs:
                jobs.remove(job)

    def give_back(self, job):
        self.running.remove(job)
        self.returned.append(job)

    def retry(self, job, delay, options):
        """Schedules a retry. ``options`` are those of the job's worker, which may be from before a deploy."""
        job.due = self.now + delay
        job.own_due = None
        job.is_retry = True
        if options.waits_in_place(job):
            self.give_back(job)
            return
        self.running.remove(job)
        self.delayed.append(job)
        self.advance(self.now)

    def hold(self, scope, seconds):
        if scope[0] in ("queue", self.options.key_kind):
            self.holds[scope] = max(self.holds.get(scope, 0), self.now + seconds)

    # What operators do

    def control(self, scope, setting, value):
        self.controls[scope, setting] = value
        self.unseen_controls.add((scope, setting))

    def apply_controls(self):
        for scope, setting in self.unseen_controls:
            if setting == "paused" and not self.controls[scope, setting]:
                self.holds.pop(scope, None)
        self.unseen_controls.clear()
        self._rescale(self.options)

    def _rescale(self, options):
        """Applies the current rates to the waits that are still pending."""
        for scope, wait in self.rate_waits.items():
            if self.now < wait.since + wait.interval:
                wait.interval = self.in_force(scope, "interval", options)

    def change(self, options):
        """Applies new options to the waiting and running jobs, as a deploy does."""
        self._rescale(options)
        for scope in {job.scope(kind) for job in self.running for kind in options.kinds}:
            # Nobody knows when the running jobs have started, so a new rate assumes that it was just now.
            if not self.in_force(scope, "interval"):
                self.rate_waits[scope] = RateWait(None, self.now, self.in_force(scope, "interval", options))
        self.holds = {scope: end for scope, end in self.holds.items() if scope[0] in ("queue", options.key_kind)}
        # Of the running jobs of a unique key, the newest owns it.
        newest_by_key = {
            job.key: job for job in sorted(filter(options.merges, self.running), key=attrgetter("number"))
        }
        for job in self.running + self.returned:
            is_overtaken = job in self.running and options.merges(job) and newest_by_key[job.key] is not job
            job.overtaken_by = newest_by_key[job.key] if is_overtaken else None
        self.quiet_at.clear()
        for job in self.running:
            job.since = self.now
        self.options = options
        for jobs in (self.returned, self.waiting, self.duplicates):
            self.arrived += jobs
            jobs.clear()
        for job in self.arrived:
            job.due = job.own_due or job.due
        self.arrived.sort(key=attrgetter("place"))
