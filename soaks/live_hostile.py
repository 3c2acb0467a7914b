"""A live server with 1,000 clients that never read, and 1,000 that flood it with requests, in six ways and with good
and bad tokens (``soaks/apps/live_hostile.py``).

Held if 200 others, which were connected before, still get their events soon, and the server's memory stays bounded.
"""

import json
import random
import time
from http.client import HTTPConnection

from postroom import configure, send_event
from testbed.live_server import SECRET, start_server
from testbed.processes import peak, pss
from testbed.rabbit import free_ports
from testbed.result import Result, progress
from testbed.scene import scene, until
from testbed.waiting import TIMEOUT

OTHERS = 200


def run(short: bool = False) -> Result:
    """60 s. In the short form 5 s with 50 clients of each kind, and how soon is asked of no busy machine."""
    result = Result("live-hostile")
    hostile, seconds = (50, 5) if short else (1000, 60)
    large = "x" * (50_000 if short else 16_000)  # to all in every fifth event, so that much is soon unread
    with scene("sqlite") as here:
        configure(broker=here.url)
        (port,) = free_ports(1)
        server = start_server(here, port)
        if not until(lambda: "serving live events" in here.log(), TIMEOUT):
            raise RuntimeError(here.log())

        asking = HTTPConnection("127.0.0.1", port, TIMEOUT)  # kept: during the flood a new one can wait for long

        def health() -> dict[str, object]:
            asking.request("GET", "/live/health")
            return dict(json.load(asking.getresponse()))

        position = str(health()["position"])
        others = here.talk_to("-m", "testbed.crowd", str(port), SECRET, str(OTHERS))
        assert others.stdin is not None
        assert others.stdout is not None
        others.stdout.readline()
        quiet = pss(server.pid)
        attack = here.start("-m", "soaks.apps.live_hostile", str(port), SECRET, position, str(hostile))
        sent = 0
        others.stdin.write(f"delays {seconds * 50 // 5 * (OTHERS + 4)}\n")
        others.stdin.flush()
        start = time.monotonic()
        while sent < seconds * 50:
            time.sleep(max(0.0, start + sent / 50 - time.monotonic()))
            to_all = sent % 5 == 0
            event = {"sent": time.monotonic(), "text": large if to_all else ""}
            send_event(event, to="all" if to_all else f"user:{random.randrange(OTHERS)}")
            sent += 1
            if sent % 250 == 0:
                progress(f"{sent} events, {pss(server.pid):.0f} MB, {health()}")
        delays = sorted(json.loads(others.stdout.readline()))
        thrown_out = health()["too_slow"]
        assert isinstance(thrown_out, int)
        if attack.poll() is not None:
            progress(here.log()[-4000:])
        result.note(events=len(delays), p50_ms=round(1000 * delays[len(delays) // 2], 1), quiet_mb=round(quiet))
        result.note(slowest_ms=round(1000 * delays[-1], 1))
        result.at_most("p99_ms", 1000 * delays[len(delays) * 99 // 100], 20_000 if short else 200)
        result.at_most("peak_mb", peak(server.pid), 600)
        result.at_least("thrown_out", thrown_out, hostile // 2)
        result.at_least("attackers", float(attack.poll() is None), 1)
    return result
