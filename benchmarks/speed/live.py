"""The live server against a plain aiohttp broadcaster, which reads the same stream, keeps nothing, and calls
``send_str`` for each client (``benchmarks/apps/broadcaster.py``). Both run at the same time and take turns.

Times are from just before the publish until the clients have read the event from their sockets.
"""

import json
import random
import select
import statistics
import subprocess
import time
from collections.abc import Callable
from urllib.request import urlopen

from postroom import configure, send_event
from postroom.base.wire.message import Message, new_id
from postroom.live.send import EVENTS, TO
from testbed.live_server import SECRET, start_server
from testbed.processes import pss
from testbed.rabbit import free_ports
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually

SOME, MANY = 2000, 10_000  # clients
BROADCASTS = 200  # events to all, published together
RATE = 2000  # events a second to single users
TOGETHER = 10  # of them in one publish

PLAIN, OURS = "plain", "ours"
ALL = {PLAIN: "plain:all", OURS: "all"}
USER = {PLAIN: "plain:{}", OURS: "user:{}"}


def run(broker: str = "sqlite", short: bool = False) -> Result:
    """5 rounds each. In the short form 2, with a tenth of the clients."""
    result = Result(f"live-{broker}")
    rounds, part = (2, 10) if short else (5, 1)
    with scene(broker) as here:
        configure(broker=here.url)
        bench = Bench(here, rounds)
        bench.connect(SOME // part)
        plain, ours = bench.compare("broadcast", lambda name: [bench.broadcast(name, BROADCASTS)])
        result.aim_at_least("broadcast_times_as_fast", plain[0] / ours[0], 1.2)
        result.note(broadcast_messages_per_second=round(BROADCASTS * SOME // part / ours[0]))
        plain, ours = bench.compare("single users", bench.single_users)
        result.note(single_user_ms=[round(1000 * each, 2) for each in (*ours, *plain)])
        result.aim_at_most("single_user_p50_to_plain", ours[0] / plain[0], 1.5)
        result.aim_at_most("single_user_p99_to_plain", ours[1] / plain[1], 1.5)
        result.aim_at_most("send_event_to_socket_p50_ms", 1000 * bench.send_event(), 5)
        bench.disconnect()
        before = pss(bench.server.pid)
        bench.connect(MANY // part)
        result.aim_at_most("idle_client_kb", 1024 * (pss(bench.server.pid) - before) / (MANY // part), 17)
        plain, ours = bench.compare("one to all", lambda name: [bench.broadcast(name, 1) for _ in range(3)])
        result.note(one_to_all_ms=[round(1000 * min(each)) for each in (ours, plain)])
        result.aim_at_most("one_to_all_to_plain", statistics.median(ours) / statistics.median(plain), 1.2)
    return result


class Bench:
    """Both servers, and the clients of each."""

    def __init__(self, here: Scene, rounds: int) -> None:
        self._here = here
        self._rounds = rounds
        self._ports = dict(zip((PLAIN, OURS), free_ports(2), strict=True))
        self._crowds: dict[str, subprocess.Popen[str]] = {}
        self._broker = here.broker()
        self.server = start_server(here, self._ports[OURS])
        here.start("-m", "benchmarks.apps.broadcaster", str(self._ports[PLAIN]))
        if not until(lambda: "serving live events" in here.log(), TIMEOUT):
            raise RuntimeError(here.log())

    def connect(self, clients: int) -> None:
        """So many to each server."""
        self._clients = clients
        for name, port in self._ports.items():
            self._crowds[name] = self._here.talk_to("-m", "testbed.crowd", str(port), SECRET, str(clients))
        for name in self._crowds:
            self._answer(name)
        progress(f"{clients} clients are connected to each server")

    def disconnect(self) -> None:
        """All. Returns when the live server has noticed."""
        for crowd in self._crowds.values():
            crowd.kill()

        def alone() -> bool:
            with urlopen(f"http://127.0.0.1:{self._ports[OURS]}/live/health") as answer:
                return bool(json.load(answer)["clients"] == 0)

        eventually(alone, self._here.log)

    def compare(self, what: str, measure: Callable[[str], list[float]]) -> tuple[list[float], list[float]]:
        """The medians of several rounds: of the plain broadcaster and of the live server."""
        found: dict[str, list[list[float]]] = {PLAIN: [], OURS: []}
        for number in range(2 * self._rounds):
            name = (PLAIN, OURS)[(number + number // 2) % 2]  # each as often before the other as after it
            found[name].append(measure(name))
            progress(f"{what}, {name}: {' '.join(f'{1000 * each:.1f}' for each in found[name][-1])} ms")
        plain, ours = ([statistics.median(each) for each in zip(*found[name], strict=True)] for name in found)
        return plain, ours

    def broadcast(self, name: str, events: int) -> float:
        """Seconds until all clients have all of these events."""
        marks = [new_id() for _ in range(events)]
        self._ask(name, f"until {marks[-1]}")
        start = time.monotonic()
        self._publish([(ALL[name], b'{"type":"message","mark":"%s"}' % mark.encode()) for mark in marks])
        return float(self._answer(name)) - start

    def single_users(self, name: str) -> list[float]:
        """The p50 and the p99 at ``RATE``, in seconds."""
        seconds = 3
        self._ask(name, f"delays {seconds * RATE}")
        due = time.monotonic()
        for _ in range(seconds * RATE // TOGETHER):
            time.sleep(max(0.0, due - time.monotonic()))
            due += TOGETHER / RATE
            users = [random.randrange(self._clients) for _ in range(TOGETHER)]
            self._publish([(USER[name].format(user), b'{"sent":%.6f}' % time.monotonic()) for user in users])
        found = sorted(json.loads(self._answer(name)))
        return [found[len(found) // 2], found[len(found) * 99 // 100]]

    def send_event(self) -> float:
        """The median from the call of ``send_event`` to the client, in seconds."""
        self._ask(OURS, "delays 200")
        for _ in range(200):
            send_event({"sent": time.monotonic()}, to=f"user:{random.randrange(self._clients)}")
            time.sleep(0.01)  # the rate
        return float(statistics.median(json.loads(self._answer(OURS))))

    def _publish(self, events: list[tuple[str, bytes]]) -> None:
        now = time.time()
        self._broker.publish(EVENTS, [Message(new_id(), body, {TO: to}, now) for to, body in events], 0, TIMEOUT)

    def _ask(self, name: str, command: str) -> None:
        stdin = self._crowds[name].stdin
        assert stdin is not None
        stdin.write(f"{command}\n")
        stdin.flush()

    def _answer(self, name: str) -> str:
        return read_answer(self._here, self._crowds[name])


def read_answer(here: Scene, crowd: subprocess.Popen[str]) -> str:
    """Returns the next line of ``testbed.crowd``, which would wait forever for an event that is lost."""
    assert crowd.stdout is not None
    readable, _, _ = select.select([crowd.stdout], [], [], STARTUP_TIMEOUT)
    line = crowd.stdout.readline() if readable else ""
    if not line:
        raise RuntimeError(f"the clients have not received what they wait for:\n{here.log()[-3000:]}")
    return line
