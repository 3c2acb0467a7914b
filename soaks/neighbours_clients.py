"""The row ``clients`` of the soak ``neighbours``: one worker without options, whose jobs use real clients.

They use smtplib with a server for ten connections, httpx over HTTP/1.1 and HTTP/2, and Django's cache on Redis. One
job crashes its process, and six time out. Nevertheless:

- the mail server refuses few mails, and Redis no connection;
- no other job fails, and every one succeeds in the end;
- only the jobs of the crashed process run again, once and soon, while new jobs go on;
- the idle worker gives its connections to Redis back.
"""

import json
import subprocess
import time
from collections import Counter
from contextlib import ExitStack, closing

from msgspec import Struct
from redis import Redis

from soaks.apps.real_clients.services import serving
from testbed.redis_server import RedisServer
from testbed.result import Result, progress
from testbed.scene import Scene, database_of, until
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually

APP = "soaks.apps.real_clients"
LATE_JOBS = ("late_in_http1", "late_in_http2", "late_in_logging")
REFUSAL = "SMTPConnectError"
REFUSED_SHARES = {"newsletter": 0.05, "reset_password": 0.15}
"""There are few resets, so each refusal weighs more."""
REDIS_CLIENTS = 200
IDLE_REDIS_CLIENTS = 16
LONGEST_RECOVERY = 20.0
"""One after the other, the 64 contacts beside a crash would need over a minute."""
AFTER_CRASH = 10.0
CONTACTS_AFTER_CRASH = 40
"""So many new jobs must start within ``AFTER_CRASH`` seconds. It is half of what eight slots can run."""


class Entry(Struct, kw_only=True):
    """The start or the outcome of a run."""

    job: str
    id: str
    pid: int
    at: float
    error: str


def play(result: Result, here: Scene, seconds: float, *, short: bool) -> None:
    """The short form judges neither times nor shares, and does not wait for the worker to shrink."""
    with ExitStack() as stack:
        database, _ = stack.enter_context(database_of("postgres", here))
        redis_server = stack.enter_context(RedisServer(max_clients=REDIS_CLIENTS))
        redis = stack.enter_context(redis_server.connect())
        environment = {
            **stack.enter_context(serving()),
            "DJANGO_SETTINGS_MODULE": f"{APP}.settings",
            "SHOP_DATABASE": json.dumps(database.django),
            "POSTROOM_BROKER": "database",
            "CACHE_URL": redis_server.url,
        }
        load = here.start("-m", APP, str(round(seconds)), log="load", **environment)
        eventually(lambda: here.effects("enqueued") or load.poll() is not None, here.log, STARTUP_TIMEOUT)
        worker = here.start("-m", "postroom", "worker", "--app", "django", log="worker", **environment)
        progress("clients: the worker is starting")
        result.note(clients_peak_redis_connections=_watch(load, redis, seconds))
        assert load.returncode == 0, here.log()[:3000]

        progress("clients: the load has ended")
        _check_outcomes(result, here)
        _check_crash(result, here, short=short)
        result.at_most("clients_refused_by_redis", redis.info("stats")["rejected_connections"], 0)
        if not short:
            _check_mail(result, here)
            until(lambda: _connections(redis) <= IDLE_REDIS_CLIENTS, TIMEOUT, 0.5)
            result.at_most("clients_idle_redis_connections", _connections(redis), IDLE_REDIS_CLIENTS)
        result.at_most("clients_processes_that_exited", int(worker.poll() is not None), 0)


def _watch(load: subprocess.Popen[bytes], redis: Redis, seconds: float) -> int:
    """Waits for the end of the load, and returns the most connections that Redis had."""
    deadline = time.monotonic() + STARTUP_TIMEOUT + 2 * seconds
    peak = 0
    while load.poll() is None and time.monotonic() < deadline:
        peak = max(peak, _connections(redis))
        time.sleep(0.2)
    return peak


def _connections(redis: Redis) -> int:
    """Counts the clients of Redis, except for the one that asks."""
    return redis.info("clients")["connected_clients"] - 1


def _check_outcomes(result: Result, here: Scene) -> None:
    """Waits until each job has succeeded or is a dead letter, which only the late jobs may be."""
    enqueued = Counter(here.effects("enqueued"))
    with closing(here.broker()) as broker:

        def unfinished() -> Counter[str]:
            succeeded = {entry.id: entry.job for entry in _entries(here, "successes")}
            dead = {job: broker.figures(job).dead for job in enqueued}
            return enqueued - Counter(succeeded.values()) - Counter(dead)

        if not until(lambda: not unfinished(), 2 * TIMEOUT, 0.5):
            progress(f"clients: the unfinished jobs are {dict(unfinished())}")
        result.at_most("clients_unfinished_jobs", unfinished().total(), 0)
        result.at_most("clients_dead", sum(broker.figures(job).dead for job in enqueued if job not in LATE_JOBS), 0)
    result.note(clients_jobs=enqueued.total())

    unexpected: Counter[str] = Counter()
    for failure in _entries(here, "failures"):
        if failure.job not in LATE_JOBS and failure.error != REFUSAL:
            unexpected[f"{failure.job}: {failure.error}"] += 1
    result.at_most("clients_unexpected_failures", unexpected.total(), 0)
    if unexpected:
        progress(f"clients: the failures were {dict(unexpected)}")


def _check_crash(result: Result, here: Scene, *, short: bool) -> None:
    crashes = here.effects("crashes")
    result.at_least("clients_crashes", len(crashes), 1)
    if not crashes:
        return
    pid, at = crashes[0].split()
    crashed_pid, crashed_at = int(pid), float(at)

    # A job runs again after a refusal, and may do so once if it has run in the crashed process.
    starts = _entries(here, "starts")
    runs = Counter(entry.id for entry in starts)
    runs.subtract(entry.id for entry in _entries(here, "failures") if entry.error == REFUSAL)
    bystanders = {entry.id for entry in starts if entry.pid == crashed_pid and runs[entry.id] > 1}
    runs.subtract(bystanders)
    result.at_least("clients_jobs_in_the_crash", len(bystanders), 2)
    result.at_most("clients_jobs_run_too_often", sum(count > 1 for count in runs.values()), 0)
    if short:
        return

    restarts = _first_times([entry for entry in starts if entry.at > crashed_at and entry.pid != crashed_pid])
    last_restart = max((restarts.get(job_id, crashed_at) for job_id in bystanders), default=crashed_at)
    result.at_most("clients_seconds_until_all_ran_again", last_restart - crashed_at, LONGEST_RECOVERY)
    first_starts = _first_times([entry for entry in starts if entry.job == "sync_contact"])
    new_contacts = sum(crashed_at < at <= crashed_at + AFTER_CRASH for at in first_starts.values())
    result.at_least("clients_new_contacts_after_the_crash", new_contacts, CONTACTS_AFTER_CRASH)


def _check_mail(result: Result, here: Scene) -> None:
    attempts = Counter(entry.job for entry in _entries(here, "starts"))
    refusals = Counter(entry.job for entry in _entries(here, "failures") if entry.error == REFUSAL)
    for job, share in REFUSED_SHARES.items():
        result.at_most(f"clients_{job}_refused_share", refusals[job] / max(attempts[job], 1), share)


def _first_times(entries: list[Entry]) -> dict[str, float]:
    """Maps each job's id to the time of its first entry."""
    return {entry.id: entry.at for entry in reversed(entries)}


def _entries(here: Scene, file: str) -> list[Entry]:
    return [
        Entry(job=job, id=job_id, pid=int(pid), at=float(at), error=error)
        for job, job_id, pid, at, error in map(str.split, here.effects(file))
    ]
