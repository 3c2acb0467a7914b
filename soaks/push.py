"""Notifications to browsers and phones, through push services that fail at random, while workers are killed.

The services are busy (429, 503), cut the connection after they have accepted a notification, let tokens expire, and
forget devices. Held if every device that still exists shows every notification, repetitions have the same id, and a
device that is gone is not asked again. ``asked_early`` counts requests that came before the time in Retry-After:
only a killed worker may cause them.

In a last round, Apple refuses the key, Firebase's quota is used up, and the browsers' host is silent. Held if a
single push to a service that works arrives meanwhile, and if every device shows the notification afterwards.
"""

import contextlib
import json
import random
import sqlite3
import subprocess
import time
from collections import Counter, defaultdict
from pathlib import Path

from testbed.push_services import APNS, APNS_SANDBOX, FCM, GOOGLE_LOGIN, MOZILLA, PushServices, Reply, Request
from testbed.result import Result, progress
from testbed.scene import Scene, kill, scene, serving_executors_of, until
from testbed.waiting import STARTUP_TIMEOUT

CONSUMERS = 2
QUEUES = ("push", "push_devices")
WEIGHTS = {"busy": 33, "away": 33, "expired": 33, "cut": 1}
"""Of 1,000 requests. The last one ends all requests that share its connection, and these can be 100."""
BATCH = 100
"""Events that a killed worker may have sent without storing their outcome."""
OUTAGES = {
    APNS: Reply(403, {"reason": "InvalidProviderToken"}),
    FCM: Reply(429, {"error": {"status": "RESOURCE_EXHAUSTED"}}, {"retry-after": "1"}),
    MOZILLA: Reply(silent=True),
}


def run(broker: str, short: bool = False) -> Result:
    """5 rounds with 4 notifications each to 600 devices, and 10 kills; 2 rounds, 72 devices and 2 kills in the short
    form."""
    users, rounds, kills = (24, 2, 2) if short else (200, 5, 10)
    result = Result(f"push on {broker}")
    with scene(broker) as here:
        services = here.folder / "services"
        services.mkdir()
        faults = Faults()
        with PushServices(services, faults) as running:
            _soak(here, running, faults, users, rounds, kills // rounds, result)
    return result


class Faults:
    """One request in ten goes wrong. ``forget`` lets devices disappear."""

    def __init__(self) -> None:
        self._chance = random.Random(7)
        self.gone: set[str] = set()
        self.asked_after_gone = 0
        self.asked_early = 0
        self.counts: Counter[str] = Counter()
        self._told_gone: set[str] = set()
        self._known_gone: set[str] = set()
        self._not_before: dict[tuple[str, str], float] = {}

    def forget(self, address: str) -> None:
        """From now on the device does not exist."""
        self.gone.add(address)

    def end_round(self) -> None:
        """Whoever was told until now that a device is gone must know it from now on."""
        self._known_gone = set(self._told_gone)

    def __call__(self, request: Request) -> Reply | None:
        """What a service answers, if not as usual."""
        is_apple = request.host in (APNS, APNS_SANDBOX)
        is_google = request.path.startswith("/v1/")
        if request.host != GOOGLE_LOGIN and request.address in self.gone:
            self.counts["gone"] += 1
            self._told_gone.add(request.address)
            self.asked_after_gone += request.address in self._known_gone
            if is_apple:
                return Reply(410, {"reason": "Unregistered", "timestamp": int(time.time() * 1000)})
            return Reply(404, {"error": {"details": [{"errorCode": "UNREGISTERED"}]}}) if is_google else Reply(410)
        if request.host != GOOGLE_LOGIN:
            key = (request.address, request.headers.get("apns-collapse-id") or request.headers.get("topic", ""))
            self.asked_early += time.time() < self._not_before.pop(key, 0.0)
        fault = self._chance.choices(("", *WEIGHTS), (900, *WEIGHTS.values()))[0]
        if fault == "expired" and not (is_apple or is_google):
            fault = "away"
        if fault == "busy" and (request.host == GOOGLE_LOGIN or is_google):
            fault = "away"  # its requests name the notification only in their content
        if not fault:
            return None
        self.counts[fault] += 1
        if fault == "busy":
            self._not_before[key] = time.time() + 1
            return Reply(429, headers={"retry-after": "1"})
        if fault == "cut":
            return Reply(cut=True)
        if fault == "expired":
            return Reply(403, {"reason": "ExpiredProviderToken"}) if is_apple else Reply(401, {"error": {}})
        return Reply(503, headers={"retry-after": "0"})


def _soak(
    here: Scene, services: PushServices, faults: Faults, users: int, rounds: int, kills: int, result: Result
) -> None:
    environment = {
        "DJANGO_SETTINGS_MODULE": "soaks.apps.push_settings",
        "PUSH_SETTINGS": json.dumps(services.settings),
        **services.environment,
    }
    addresses = _register(here, services, users, environment)
    chance = random.Random(8)

    def consumer() -> subprocess.Popen[bytes]:
        return here.start("-m", "postroom", "worker", "--all", "--app", "django", **environment)

    consumers = [consumer() for _ in range(CONSUMERS)]
    started = time.monotonic()
    killed = missing = 0
    for number in range(rounds):
        for address in chance.sample(sorted(addresses - faults.gone), users // 10):
            faults.forget(address)
        before = len(services.received)
        _run(here, "soaks.apps.pushes", f"round {number}, notification", "4", **environment)
        for kill_number in range(1, kills + 1):
            enough = before + len(addresses) * 4 * kill_number // (kills + 2)
            if not until(lambda: len(services.received) >= enough, STARTUP_TIMEOUT):  # noqa: B023
                raise RuntimeError(f"nothing is sent:\n{here.log()[-6000:]}")
            which = chance.randrange(CONSUMERS)
            executors = serving_executors_of(consumers[which].pid)
            if kill_number % 2 and executors:
                kill(chance.choice(executors))
            else:
                kill(consumers[which].pid)
                consumers[which].wait()
                consumers[which] = consumer()
            killed += 1
        titles = [f"round {number}, notification {each}" for each in range(4)]
        expected = {(address, title) for address in addresses - faults.gone for title in titles}
        # RabbitMQ does not say what workers have in hand.
        drained = until(lambda: not _missing(expected, services) and _waiting(here) == 0, 300)  # noqa: B023
        faults.end_round()
        missing += len(_missing(expected, services))
        progress(f"round {number + 1}: {len(services.received)} received, {dict(faults.counts)}, drained: {drained}")
    missing += _outages(here, services, addresses - faults.gone, environment, result)
    seconds = time.monotonic() - started
    statuses = here.stop(consumers)
    ids = defaultdict(set)
    for each in services.received:
        ids[each.title].add(each.id)
    result.note(
        received=len(services.received),
        repeated=len(services.received) - len({(each.address, each.id) for each in services.received}),
        seconds=round(seconds, 1),
        connections=services.connections.total(),
        faults=dict(faults.counts),
        kills=killed,
    )
    result.at_least("notifications", len(ids), 4 * rounds + 2)
    result.at_least("kills_in_all", killed, kills * rounds)
    result.at_most("missing", missing, 0)
    result.at_most("left", _waiting(here), 0)
    result.at_most("second_ids", sum(len(found) - 1 for found in ids.values()), 0)
    result.at_most("asked_after_gone", faults.asked_after_gone, 0)
    result.at_most("asked_early", faults.asked_early, killed * BATCH)
    result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)
    if not result.held:
        progress(here.log()[-6000:])


def _outages(
    here: Scene, services: PushServices, addresses: set[str], environment: dict[str, str], result: Result
) -> int:
    """Sends an announcement while all services but Apple's sandbox are out. Returns how many devices miss it."""
    asked: Counter[str] = Counter()

    def fault(request: Request) -> Reply | None:
        asked[request.host] += 1
        return OUTAGES.get(request.host)

    services.fault = fault
    _run(here, "soaks.apps.pushes", "outage", "1", **environment)
    until(lambda: all(asked[host] for host in OUTAGES), STARTUP_TIMEOUT)
    result.at_least("services_out", sum(asked[host] > 0 for host in OUTAGES), len(OUTAGES))
    user = next(number for number in range(0, len(addresses), 2) if f"{number:064x}" in addresses)
    _run(here, "soaks.apps.pushes", "single", "1", str(user), **environment)
    published_at = time.monotonic()
    until(lambda: not _missing({(f"{user:064x}", "single 0")}, services), STARTUP_TIMEOUT)
    result.at_most("seconds_of_single_push", round(time.monotonic() - published_at, 1), 2)
    services.fault = lambda request: None
    services.disconnect()  # Otherwise the requests to the silent host would last until their timeout.
    expected = {(address, "outage 0") for address in addresses}
    until(lambda: not _missing(expected, services) and _waiting(here) == 0, 300)
    return len(_missing(expected, services))


def _missing(expected: set[tuple[str, str]], services: PushServices) -> set[tuple[str, str]]:
    return expected - {(each.address, each.title) for each in services.received}


def _register(here: Scene, services: PushServices, users: int, environment: dict[str, str]) -> set[str]:
    """Returns the addresses of all devices."""
    _run(here, "django", "migrate", "-v0", **environment)
    addresses = set()
    lines = []
    for number in range(users):
        subscription = services.subscription(f"browser-{number}")
        iphone, android = f"{number:064x}", f"installation-{number}"
        addresses |= {subscription["endpoint"], iphone, android}
        lines.append(json.dumps({"subscription": subscription, "iphone": iphone, "android": android}))
    file = Path(here.folder) / "devices"
    file.write_text("\n".join(lines))
    _run(here, "soaks.apps.pushes", str(file), **environment)
    return addresses


def _run(here: Scene, *arguments: str, **environment: str) -> None:
    if here.start("-m", *arguments, **environment).wait(STARTUP_TIMEOUT) != 0:
        raise RuntimeError(f"{arguments[0]} failed:\n{here.log()[-3000:]}")


def _waiting(here: Scene) -> int:
    """Events in the queues, and in the outbox on their way to them."""
    with contextlib.closing(sqlite3.connect(here.folder / "site.db")) as database:
        (outbox,) = database.execute("SELECT count(*) FROM postroom_outbox").fetchone()
    broker = here.broker()
    try:
        figures = [broker.figures(queue) for queue in QUEUES]
    finally:
        broker.close()
    return int(outbox) + sum(each.ready + (each.in_hand or 0) + (each.delayed or 0) + each.dead for each in figures)
