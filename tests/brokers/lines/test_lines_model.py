"""Generated histories of several workers agree with the reference model in ``model.py``.

Jobs are declared and enqueued as users do it. The workers are real sessions, and the history settles their jobs.
"""

import asyncio
import time
from collections import Counter, defaultdict
from contextlib import closing, contextmanager
from dataclasses import replace
from random import Random

import pytest

import postroom
from postroom.base.wire import headers as h
from postroom.base.wire.message import Content
from postroom.brokers.session import KeyDemand
from postroom.core.publish.messages import PublishOptions, message_of
from postroom.core.runtime import runtime
from tests import long_runs

from .model import QUEUE, Job, Model, Options
from .tables import SQLiteTables, postgresql_tables

NAME = "work"
TENANTS = (10, 11, 12)
TICK = 2**-20
"""The seconds between two enqueues. Sums of ticks and of quarter seconds are exact."""
IN_A_ROW = 4
"""The starts that a higher priority gets before a lower one gets one."""


def rate_of(interval):
    return f"{60 / interval:.0f}/m" if interval else None


class Loop(asyncio.SelectorEventLoop):
    """An event loop whose time, and that of ``time.time``, passes only when a history says so."""

    now = 1000.0
    wakes = 0

    def time(self):
        return self.now

    def wall_time(self):
        return 1_700_000_000 + self.now

    def call_soon_threadsafe(self, *args, **options):
        self.wakes += 1
        return self.call_soon(*args, **options)

    def run_in_executor(self, executor, function, *args):
        future = self.create_future()
        future.set_result(function(*args))
        return future

    def call_exception_handler(self, context):
        raise context["exception"]

    def run_until_idle(self):
        wakes = None
        while wakes != self.wakes:
            wakes = self.wakes
            self.stop()
            self.run_forever()


class Worker:
    """A session and its listener."""

    def __init__(self, history, slots):
        self.history = history
        self.slots = slots
        self.options = history.model.options
        self.rules = history.assignment.key_rules
        self.session = history.broker.session(history.loop, self, "worker")
        self.is_stopping = False
        self.running = {}  # the delivery of each job

    def on_deliveries(self, deliveries):
        self.history.deliveries += [(self, delivery) for delivery in deliveries]

    def on_hold(self, queue, seconds):
        """All its jobs are running, so it has none to give back."""

    def on_recall(self, queue, which):
        """The same holds here."""

    def on_disconnect(self, why):
        raise AssertionError(f"a healthy worker has lost its jobs: {why}")

    def on_reconnect(self):
        pass

    def on_resume(self, queue):
        pass

    @property
    def has_free_slot(self):
        return not self.is_stopping and len(self.running) < self.slots


class Turns:
    """Checks which of the jobs that may start goes first: by priority, and by the turns of tenants."""

    def __init__(self):
        self.withheld = Counter()  # by scope: the starts in a row for which its lower priorities have waited
        # By scope: its starts since it last passed a higher priority.
        self.since_lower = defaultdict(lambda: IN_A_ROW)
        self.raises_used = 0
        self.passed_by = {}  # by tenant: the others that have started while it could

    def check_priorities(self, model, job):
        startable = model.startable()
        kind = "tenant" if "tenant" in model.options.kinds else "queue"
        own = [other.priority for other in startable if other.scope(kind) == job.scope(kind)]
        self.check_scope(job.scope(kind), own, job.priority)
        if kind == "tenant":
            is_passed = min(other.priority for other in startable) < min(own)
            if is_passed and self.withheld[QUEUE] == IN_A_ROW and self.raises_used < model.raises:
                # A tenant keeps its turn at the priority that its job had before a merge raised it.
                self.raises_used += 1
                self.withheld[QUEUE] = -1
            self.check_scope(QUEUE, [other.priority for other in startable], *own)

    def check_scope(self, scope, startable, *served):
        """``served`` has the priority that starts. The queue only chooses a tenant, and so serves all that it has."""
        if max(served) < max(startable):
            assert self.since_lower[scope] >= IN_A_ROW, f"a higher priority of {scope} was passed out of turn"
            self.since_lower[scope] = 0
        else:
            self.since_lower[scope] += 1
        is_withheld = min(startable) < min(served) == max(startable)
        self.withheld[scope] = self.withheld[scope] + 1 if is_withheld else 0
        assert self.withheld[scope] <= IN_A_ROW, f"the lower priorities of {scope} starve"

    def check_tenants(self, model, job):
        self.forget_closed(model)
        self.passed_by.pop(job.tenant, None)
        for tenant in {other.tenant for other in model.startable()} - {job.tenant}:
            others = self.passed_by.setdefault(tenant, set())
            assert job.tenant not in others, f"tenant {job.tenant} had two turns before tenant {tenant} had one"
            others.add(job.tenant)

    def forget_closed(self, model):
        """A tenant loses its position while its own limits let none of its jobs start."""
        tenants = {job.tenant for job in model.waiting if (model.obstacle(job) or "queue").endswith("queue")}
        self.passed_by = {tenant: others for tenant, others in self.passed_by.items() if tenant in tenants}


class History:
    """Random options, and random steps that it applies both to the broker and to the model."""

    def __init__(self, seed, loop, broker, options=None, tables=None):
        chance = self.chance = Random(seed)
        self.loop = loop
        self.broker = broker
        self.tables = tables
        self.key = chance.choice((None, "order", "latest", "latest", "first", "first"))
        self.is_shared = chance.random() < 0.3 and options is None
        self.interval = chance.choice((1, 2))
        self.model = Model(options or self.draw_options(self.key), time.time())
        self.declare()
        self.jobs = {}  # by id
        self.unfinished = set()
        self.workers = []
        self.deliveries = []
        self.log = []
        self.turns = None
        rare_steps = [self.hold, self.stop, self.kill, self.give_back, self.skip]
        traits = ["delay", "priority"]
        if chance.random() < 0.3:
            self.turns = Turns()
        else:  # These can cost a tenant its turn or reset the order of turns, so turns are not checked.
            rare_steps += [self.cancel, self.deploy]
            traits += ["expires", "awaited"]
        # Each history leaves some steps and traits out, so that the others meet more often.
        self.steps = [self.enqueue, self.finish, self.wait] * 4 + [self.burst, self.retry, self.add_worker]
        self.steps += [step for step in rare_steps if chance.random() < 0.6]
        self.steps += [self.set_limit, self.set_limit, self.pause] * (chance.random() < 0.6)
        self.traits = [trait for trait in traits if chance.random() < 0.6]

    def draw_options(self, key):
        chance = self.chance
        is_unique = key in ("latest", "first")
        counted = chance.choice(("tenant", "key" if is_unique and not self.is_shared else "queue"))
        limit = chance.choice((1,) if counted == "key" else (0, 0, 1, 3))
        interval = chance.choice((0, self.interval))
        if not limit and not interval and counted == "tenant":
            limit = 2
        is_fair = counted != "tenant" and chance.random() < 0.5
        debounce = chance.choice((0, 0, 2)) if is_unique else 0
        totals = () if counted == "queue" else (chance.choice((0, 0, 2)), chance.choice((0, 0, 0.5, 1)))
        return Options(key, is_fair, counted, limit, interval, debounce, 3 * debounce, *totals)

    def declare(self):
        options = self.model.options
        of_queue = {
            "order_by": "key" if options.key == "order" else None,
            "priorities": options.key != "order",
            "fair_by": "tenant" if options.is_fair else None,
            "limit_by": None if options.counted == "queue" else options.counted,
            "limit": options.limit or None,
            "rate": rate_of(options.interval),
            "total_limit": options.total_limit or None,
            "total_rate": rate_of(options.total_interval),
        }
        of_job = {"unique_by": "key", "keep": options.key} if options.key in ("latest", "first") else {}
        if options.debounce:
            of_job |= {"debounce": options.debounce, "debounce_max": options.debounce_max}
        registry = runtime.current().registry
        registry.queues.pop(NAME, None)
        registry.assignments.pop(NAME, None)
        of_job |= {"queue": postroom.Queue(NAME, **of_queue)} if self.is_shared else of_queue

        @postroom.job(**of_job)
        def work(tenant: int, key: int) -> None: ...

        self.work = work
        self.assignment = registry.assignments[NAME]

    # The history

    def plan(self, length):
        """Returns steps with a seed for each, so that any can be left out to shorten a history that fails."""
        return [
            (step, self.chance.random()) for step in [self.add_worker, *self.chance.choices(self.steps, k=length)]
        ]

    def run(self, plan):
        self.note("options", self.model.options, "shared" if self.is_shared else "")
        for step, seed in plan:
            self.chance.seed(seed)
            step()
            self.check()
        self.add_worker()
        self.check()
        for scope, setting in list(self.model.controls):
            if setting == "paused" and scope[0] == self.model.options.key_kind:
                self.control(scope, "paused", value=False)
                self.check()
        for _ in range(1000):
            if not self.unfinished:
                break
            if self.model.running:
                self.finish()
            else:
                self.wait(2)
            self.check()
        assert not self.unfinished
        figures = self.broker.figures(NAME)
        assert (figures.ready, figures.delayed, figures.in_hand) == (0, 0, 0)

    def note(self, *words):
        self.log.append(" ".join([f"{self.loop.now - Loop.now:6.2f}", *map(str, words)]))

    def check(self):
        """Lets the workers take jobs. They must take nothing that the model forbids, and leave nothing that it
        allows."""
        model = self.model
        is_served = any(not worker.is_stopping for worker in self.workers)
        if is_served:
            model.apply_controls()
        while True:
            if self.workers:
                model.merge_returned()
            is_key_owned = model.options.key == "first" and any(map(model.options.merges, model.running))
            if is_served or is_key_owned:
                model.merge_arrived()
            if self.tables:
                self.tables.poll()
            self.loop.run_until_idle()
            if not self.deliveries:
                break
            while self.deliveries:
                self.receive(*self.deliveries.pop(0))
        if is_served and model.holds.get(QUEUE, 0) <= model.now:
            assert not model.duplicates, "merged jobs were not dropped"
        if self.turns:
            self.turns.forget_closed(model)
        if any(worker.has_free_slot for worker in self.workers):
            assert not model.startable(), "jobs wait beside a free slot"

    def receive(self, worker, delivery):
        model = self.model
        job = self.jobs[delivery.message.id]
        self.note("  dropped" if delivery.is_duplicate else "  started", job.number)
        assert job in self.unfinished, "a job was delivered after its end"
        if job.expires <= model.now and job in model.waiting:
            self.end(worker, job, delivery)
        elif delivery.is_duplicate:
            assert job in model.duplicates, "a job was dropped that must run"
            assert self.jobs.get(delivery.replaced_by) in self.successors(job), "replaced_by names another job"
            self.end(worker, job, delivery)
        else:
            self.start(worker, job, delivery)

    def start(self, worker, job, delivery):
        model = self.model
        assert job in model.waiting, "a job started that is merged away, delayed or running"
        assert model.obstacle(job, with_optional=False) is None, f"a job started despite {model.obstacle(job)}"
        assert worker.has_free_slot
        if self.turns:
            self.turns.check_priorities(model, job)
        if self.turns and "priority" not in self.traits and "tenant" in model.options.kinds:
            self.turns.check_tenants(model, job)
        model.start(job)
        if job.due <= model.now:
            worker.running[job] = delivery
            return
        # A deploy has removed the key in which the job has waited, so a consumer postpones it.
        delivery.is_unstarted = True
        model.undo_start(job)
        self.reschedule(worker, job, delivery, job.due - model.now)

    def successors(self, job):
        while job := self.model.replaced_by.get(job):
            yield job

    def end(self, worker, job, delivery):
        worker.session.ack([delivery])
        self.model.remove(job)
        self.unfinished.remove(job)

    def reschedule(self, worker, job, delivery, delay):
        if job.expires <= time.time() + delay:  # A consumer drops it instead.
            self.end(worker, job, delivery)
            return
        headers = h.rescheduled(delivery.message.headers)
        if worker.rules.retries_in_place(headers):
            headers[h.NOT_BEFORE] = time.time() + delay
        rescheduling = self.loop.create_task(worker.session.reschedule(delivery, headers, delay))
        if self.tables:
            self.loop.run_until_idle()
            self.tables.run_commands()
        assert self.loop.run_until_complete(rescheduling)
        self.model.retry(job, delay, worker.options)

    def choose_running(self, *verb):
        """Returns a list with one running job and its worker, or an empty one."""
        running = [(worker, job) for worker in self.workers for job in worker.running]
        chosen = self.chance.sample(running, k=min(1, len(running)))
        for _, job in chosen:
            self.note(f"job {job.number}:", *verb)
        return chosen

    # Its steps

    def enqueue(self):
        traits = [trait for trait in self.traits if self.chance.random() < 0.3]
        is_awaited = "awaited" in traits
        options = {} if is_awaited else self.draw_enqueue_options(traits)
        self.enqueue_with(self.chance.randrange(5), is_awaited, **options)

    def enqueue_with(self, key, is_awaited=False, **options):
        self.advance(TICK)
        job = Job(len(self.jobs), tenant=TENANTS[key % 3], key=key, due=time.time(), is_awaited=is_awaited)
        job.due += options.get("delay", 0)
        job.priority = options.get("priority", 0)
        job.expires = time.time() + options.get("expires", job.expires)
        self.note(f"enqueue {job.number}: tenant={job.tenant} {key=}", "awaited" if job.is_awaited else options)
        if job.is_awaited:
            event_id = self.publish_step(job)
        else:
            event_id = self.work.with_options(**options).enqueue(job.tenant, key)
        self.jobs[event_id] = job
        self.unfinished.add(job)
        self.model.enqueue(job)

    def draw_enqueue_options(self, traits):
        """Leaves out the options that the declaration refuses."""
        options = {}
        if "delay" in traits and self.key != "order":
            options["delay"] = self.chance.choice((1, 5))
        if "priority" in traits and self.key != "order":
            options["priority"] = self.chance.choice((-2, 1, 2))
        if "expires" in traits:
            options["expires"] = options.get("delay", 0) + self.chance.choice((0.5, 3))
        return options

    def publish_step(self, job):
        """Publishes the job as a flow does that awaits its result, and returns its id."""
        route = self.assignment.for_event({h.NAME: NAME}).route
        content = Content(b'{"tenant":%d,"key":%d}' % (job.tenant, job.key), {h.STEP: "flow 1 step"})
        message = message_of(route, content, PublishOptions())
        self.broker.publish(NAME, [message], 0, 10)
        return message.id

    def burst(self):
        """Several jobs arrive before a worker looks."""
        for _ in range(4):
            self.enqueue()

    def wait(self, seconds=None):
        self.advance(seconds or self.chance.choice((0.25, 0.5, 1, 1, 3)))
        self.note("wait")

    def advance(self, seconds):
        self.loop.now += seconds
        if self.tables:
            self.tables.set_clock()
        self.model.advance(time.time())

    def finish(self):
        for worker, job in self.choose_running("finish"):
            self.end(worker, job, worker.running.pop(job))

    def retry(self):
        delay = self.chance.choice((0, 1, 5))
        for worker, job in self.choose_running("retry after", delay):
            self.reschedule(worker, job, worker.running.pop(job), delay)

    def give_back(self):
        for worker, job in self.choose_running("give back"):
            worker.session.give_back([worker.running.pop(job)])
            self.model.give_back(job)

    def skip(self):
        """A worker settles or returns a job that it has not started."""
        is_returned = self.chance.random() < 0.5
        for worker, job in self.choose_running("unstarted,", "give back" if is_returned else "finish"):
            delivery = worker.running.pop(job)
            delivery.is_unstarted = True
            self.model.undo_start(job, is_stopping=worker.is_stopping)
            if worker.is_stopping:  # Whose turn it is now depends on the refund.
                self.turns = None
            if is_returned:
                worker.session.give_back([delivery])
                self.model.give_back(job)
            else:
                self.end(worker, job, delivery)

    def hold(self):
        seconds = self.chance.choice((1, 5))
        whole_queue = self.chance.random() < 0.25
        for worker, job in self.choose_running("hold the queue for" if whole_queue else "hold for", seconds):
            worker.session.hold(worker.running[job], seconds, whole_queue=whole_queue)
            self.model.hold(QUEUE if whole_queue else job.scope(worker.options.key_kind), seconds)

    def set_limit(self):
        scope = self.draw_key_scope()
        if self.chance.random() < 0.3 or (scope[0] == "key" and self.key == "order"):
            scope = QUEUE
        if self.chance.random() < 0.5:
            self.control(scope, "limit", self.chance.choice((None, 1, 2, 3)))
        else:
            self.control(scope, "interval", self.chance.choice((None, 0.5, 1, 4)))

    def pause(self):
        """Pauses or resumes a key."""
        if (scope := self.draw_key_scope()) != QUEUE:
            self.control(scope, "paused", self.chance.random() < 0.4)

    def draw_key_scope(self):
        key = self.chance.randrange(5)
        return Job(0, TENANTS[key % 3], key, due=0).scope(self.model.options.key_kind)

    def control(self, scope, setting, value):
        self.note("set", scope, setting, value)
        name, argument = ("rate", rate_of(value)) if setting == "interval" else (setting, value)
        if scope == QUEUE:
            self.work.set_limits(**{f"total_{name}": argument})
        else:
            self.work.set_limits(key=scope[1], **{name: argument})
        self.model.control(scope, setting, value)
        if self.workers and all(worker.is_stopping for worker in self.workers):
            self.add_worker()  # Nothing says when a stopping worker sees the change.

    def cancel(self):
        model = self.model
        waiting = model.delayed + model.arrived + model.returned + model.waiting
        if not waiting:
            return
        job = self.chance.choice(waiting)
        self.note("cancel", job.number)
        self.broker.cancel(NAME, list(self.jobs)[job.number], running=False)
        model.remove(job)
        self.unfinished.remove(job)

    def add_worker(self, slots=None):
        if sum(not worker.is_stopping for worker in self.workers) == 3:
            return
        worker = Worker(self, slots or self.chance.choice((1, 1, 2, 4)))
        self.note("add a worker with", worker.slots, "slots")
        self.workers.append(worker)
        self.loop.run_until_complete(worker.session.open())
        worker.session.subscribe(NAME, worker.slots, KeyDemand(worker.rules, worker.slots))

    def stop(self):
        """A worker takes no more jobs, or one that is stopping exits."""
        if not self.workers:
            return
        worker = self.chance.choice(self.workers)
        self.note("exit" if worker.is_stopping else "stop", [job.number for job in worker.running])
        if worker.is_stopping:
            self.loop.run_until_complete(worker.session.close())
            self.lose(worker)
        else:
            worker.session.unsubscribe(NAME)
            worker.is_stopping = True

    def kill(self):
        if self.workers:
            worker = self.chance.choice(self.workers)
            self.note("kill", [job.number for job in worker.running])
            self.crash(worker)
            self.lose(worker)

    def crash(self, worker):
        """A real broker notices a crash only after a while, so there the worker exits with its jobs unfinished."""
        if self.tables:
            self.loop.run_until_complete(worker.session.close())
        else:
            worker.session.crash()

    def lose(self, worker):
        self.workers.remove(worker)
        for job in worker.running:
            self.model.give_back(job)

    def deploy(self):
        options = self.draw_options(self.chance.choice((self.key, self.key, None)))
        self.deploy_with(options)

    def deploy_with(self, options, slots=None):
        """The old workers stop, and one with these options begins."""
        self.note("deploy", options)
        for worker in self.workers:
            worker.session.unsubscribe(NAME)
            worker.is_stopping = True
        if replace(options, total_limit=0, total_interval=0) == self.model.options:
            self.model.options = options  # A first total only joins the other options, and counts from now.
        elif options != self.model.options:
            self.model.change(options)
        self.declare()
        self.add_worker(slots)


@contextmanager
def new_history(seed=0, options=None, tables=None):
    """Returns a history with a clock, a runtime and a broker of its own. An error gets its log."""
    with closing(Loop()) as loop, pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(time, "time", loop.wall_time)
        previous = runtime.swap(runtime.current().copy())
        runtime.current().clock = loop.wall_time
        if tables:
            tables.install(monkeypatch)
        runtime.override(broker=tables.url if tables else "memory://model")
        broker = runtime.broker()
        if not tables:
            broker.reset()
        history = History(seed, loop, broker, options, tables)
        try:
            yield history
        except Exception as error:
            error.add_note("\n".join([f"The history of seed {seed}:", *history.log]))
            raise
        finally:
            for worker in history.workers:
                history.crash(worker)
            broker.close()
            runtime.swap(previous)


def batches(start, stop, *marks):
    return [pytest.param(range(first, first + 25), marks=marks, id=str(first)) for first in range(start, stop, 25)]


@pytest.mark.parametrize(
    "seeds",
    [*batches(0, 25), *batches(25, 50, pytest.mark.medium), *batches(50, long_runs.size(150, 600), pytest.mark.slow)],
)
def test_generated_histories_agree_with_the_model(seeds):
    for seed in seeds:
        with new_history(seed) as history:
            history.run(history.plan(60))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1000, long_runs.size(1030, 1120)))
def test_a_history_on_sqlite_agrees_with_the_model(seed, tmp_path):
    with new_history(seed, tables=SQLiteTables(f"sqlite:///{tmp_path}/broker.db")) as history:
        history.run(history.plan(60))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, long_runs.size(7, 25)))
def test_a_history_on_postgresql_agrees_with_the_model(seed, postgres_server):
    with postgresql_tables(postgres_server, f"model_{seed}") as tables, new_history(seed, tables=tables) as history:
        history.run(history.plan(60))


# The model judges these histories too. Random steps seldom lead to them.


def test_a_stopping_worker_frees_a_slot_of_the_new_limit():
    with new_history(options=Options(counted="tenant", limit=1)) as history:
        history.add_worker(slots=1)
        for _ in range(4):
            history.enqueue_with(key=0)
        history.check()
        history.deploy_with(Options(counted="tenant", limit=3), slots=4)
        history.check()
        stopping = history.workers[0]
        history.end(stopping, *stopping.running.popitem())
        history.check()
        assert len(history.model.running) == 3


def test_the_retry_of_a_unique_key_that_was_removed_holds_up_no_tenant():
    with new_history(options=Options("latest", counted="tenant", limit=1)) as history:
        history.add_worker(slots=1)
        history.enqueue_with(key=0)
        history.enqueue_with(key=3)
        history.check()
        history.deploy_with(Options(counted="tenant", limit=1))
        history.check()
        stopping = history.workers[0]
        history.reschedule(stopping, *stopping.running.popitem(), delay=60)
        history.check()
        assert [job.key for job in history.model.running] == [3]


def test_a_deploy_does_not_count_a_running_job_against_the_rate_again():
    with new_history(options=Options(counted="tenant", interval=2)) as history:
        history.add_worker(slots=1)
        history.enqueue_with(key=0)
        history.check()
        history.wait(3)
        history.enqueue_with(key=0)
        history.check()
        history.deploy_with(Options(counted="tenant", limit=3, interval=2))
        history.check()
        assert len(history.model.running) == 2


def test_a_deploy_does_not_count_a_running_job_against_a_changed_rate_again():
    with new_history(options=Options(counted="tenant", limit=1)) as history:
        history.control(("tenant", TENANTS[0]), "interval", 2)
        history.add_worker(slots=1)
        history.enqueue_with(key=0)
        history.enqueue_with(key=0)
        history.check()
        history.wait(3)
        history.deploy_with(Options(counted="tenant", limit=2))
        history.check()
        assert len(history.model.running) == 2


def test_a_hold_ends_when_a_deploy_puts_tenants_above_its_key():
    with new_history(options=Options("order")) as history:
        history.add_worker(slots=1)
        history.enqueue_with(key=0)
        history.check()
        worker = history.workers[0]
        worker.session.hold(*worker.running.values(), 60)
        history.model.hold(("key", 0), 60)
        history.give_back()
        history.check()
        history.deploy_with(Options("order", is_fair=True))
        history.check()
        assert len(history.model.running) == 1


def test_the_newest_running_job_owns_a_key_that_becomes_unique():
    with new_history(options=Options()) as history:
        history.add_worker(slots=2)
        history.enqueue_with(key=0)
        history.enqueue_with(key=0)
        history.check()
        history.deploy_with(Options("first", counted="key", limit=1))
        history.check()
        stopping = history.workers[0]
        history.end(stopping, *stopping.running.popitem())
        history.check()
        history.give_back()
        history.check()
        assert not history.unfinished


def test_a_worker_on_sqlite_keeps_the_job_that_it_takes_after_a_long_idle_time(tmp_path):
    tables = SQLiteTables(f"sqlite:///{tmp_path}/broker.db")
    with new_history(options=Options(limit=1), tables=tables) as history:
        history.add_worker(slots=1)
        history.add_worker(slots=1)
        history.check()
        tables.ahead += 3600
        history.enqueue_with(key=0)
        history.check()
        assert len(history.model.running) == 1


def test_an_expired_job_that_is_given_back_on_sqlite_is_delivered_again(tmp_path):
    with new_history(options=Options(interval=1), tables=SQLiteTables(f"sqlite:///{tmp_path}/broker.db")) as history:
        history.add_worker(slots=1)
        history.enqueue_with(key=0, expires=2)
        history.check()
        history.wait(3)
        history.give_back()
        history.check()
        assert not history.unfinished


def test_a_delayed_first_job_is_debounced_up_to_the_maximum():
    with new_history(options=Options("first", counted="key", limit=1, debounce=2, debounce_max=6)) as history:
        history.add_worker(slots=1)
        history.enqueue_with(key=0, delay=1)
        for _ in range(6):
            history.check()
            assert not history.model.running
            history.wait(1)
            history.enqueue_with(key=0)
        history.check()
        assert [job.number for job in history.model.running] == [0]


def test_a_first_job_owns_its_key_while_the_only_worker_is_stopping():
    with new_history(options=Options("first", counted="key", limit=1)) as history:
        history.add_worker(slots=1)
        history.enqueue_with(key=0)
        history.check()
        history.stop()
        history.enqueue_with(key=0)
        history.check()
        history.finish()
        history.check()
        history.add_worker(slots=1)
        history.check()
        assert not history.unfinished
