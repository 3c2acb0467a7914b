"""How soon a live server serves again after a crash, with a million events in the stream: the time from its start
until a client has the event that it missed."""

import statistics
import time
from urllib.error import URLError
from urllib.request import Request, urlopen

from postroom import configure, send_event
from postroom.base.wire.message import Message, new_id
from postroom.brokers.interface.publishing import PUBLISH_WINDOW
from postroom.live.send import EVENTS, TO
from postroom.live.token import issue
from postroom.live.window import position_of
from testbed.live_server import SECRET, start_server
from testbed.rabbit import free_ports
from testbed.result import Result, progress
from testbed.scene import kill, scene, until
from testbed.waiting import TIMEOUT

EVENT = b'{"type":"message","id":12345,"channel":3,"author":"Ada","text":"%s"}' % (b"x" * 100)


def run(broker: str = "sqlite", short: bool = False) -> Result:
    """5 starts with a million events; 2 with a tenth in the short form."""
    result = Result(f"live-start-{broker}")
    events, starts = (100_000, 2) if short else (1_000_000, 5)
    with scene(broker) as here:
        configure(broker=here.url)
        publisher = here.broker()
        began = time.monotonic()
        for number in range(events // PUBLISH_WINDOW):
            now, to = time.time(), f"channel:{number % 50}"
            messages = [Message(new_id(), EVENT, {TO: to}, now) for _ in range(PUBLISH_WINDOW)]
            publisher.publish(EVENTS, messages, 0, TIMEOUT)
        progress(f"{events} events were published in {time.monotonic() - began:.0f} s")
        since = position_of(publisher.newest(EVENTS))
        send_event("missed", to="all")
        request = {"Cookie": f"postroom_live={issue(SECRET, 7, ['all'])}"}
        (port,) = free_ports(1)

        def served() -> bool:
            try:
                with urlopen(Request(f"http://127.0.0.1:{port}/live/?since={since}", headers=request)) as answer:
                    return b"missed" in answer.read()
            except URLError, ConnectionError:
                return False

        took = []
        for _ in range(starts):
            start = time.monotonic()
            server = start_server(here, port)
            if not until(served, TIMEOUT):
                raise RuntimeError(here.log())
            took.append(time.monotonic() - start)
            progress(f"served after {took[-1]:.2f} s")
            kill(server.pid)
            server.wait()
        result.aim_at_most("served_after_s", statistics.median(took), 3)
    return result
