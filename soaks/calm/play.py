"""Plays a round on one broker."""

import asyncio
import contextlib
import json
import shutil
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from testbed.postgres import Postgres
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode, free_ports
from testbed.scene import PRODUCT, Scene, until
from testbed.smtp import MailServer
from testbed.waiting import STARTUP_TIMEOUT

from .checker import Look, Outcome
from .deliveries import JOB_QUEUES, DeliveryCounter
from .plan import ADDED_AT, Plan

APP = "shop"
GRACE = 60  # No job takes that long.
TIMEOUT = 120.0
"""The seconds after which a round's work is given up."""
LOOK_INTERVAL = 8.0
SETTLE_SECONDS = 2.0
"""The time between a change of the workers and the next look at them."""


class Servers(contextlib.ExitStack):
    """The servers that rounds share. Each is started when a round first needs it."""

    @cached_property
    def rabbit(self) -> RabbitNode:
        return self.enter_context(RabbitNode())

    @cached_property
    def postgres(self) -> Postgres:
        # The three brokers' applications share it, and none may be sized by the connections that the others leave.
        return self.enter_context(Postgres("max_connections=1500"))


class Stage(contextlib.ExitStack):
    """The workers and the client of one broker. The phases are ``set_up``, ``warm_up``, ``work`` and ``stop``."""

    def __init__(self, plan: Plan, broker: str, folder: Path) -> None:
        super().__init__()
        self._plan = plan
        self._broker = broker
        self._scene = Scene(folder, f"sqlite:///{folder}/postroom.db", None)
        self._environment = {"POSTROOM_APP": APP, "PYTHONPATH": f"{PRODUCT}:{folder}"}
        self._counter = DeliveryCounter()
        self._workers: list[subprocess.Popen[bytes]] = []
        self._stopped: list[subprocess.Popen[bytes]] = []
        self._looks: list[Look] = []

    def set_up(self, servers: Servers) -> None:
        scene = self._scene
        shutil.copytree(Path(__file__).with_name("app"), scene.folder / APP)
        fields = {**msgspec.to_builtins(self._plan), "options": self._plan.options}
        (scene.folder / "plan.json").write_text(json.dumps(fields))
        name = f"{self._broker}_{self._plan.seed}"
        if self._broker == "postgresql":
            servers.postgres.create(name)
            self.callback(servers.postgres.drop, name)
            scene.url = servers.postgres.address(name)
        self._url_of_workers = scene.url
        if self._broker == "rabbitmq":
            self._set_up_vhost(servers.rabbit, name)
        if self._plan.uses_django:
            database = servers.postgres.create(f"site_{name}")
            self.callback(servers.postgres.drop, f"site_{name}")
            self._environment["POSTROOM_APP"] = "django"
            self._environment["DJANGO_SETTINGS_MODULE"] = f"{APP}.settings"
            self._environment["CALM_DATABASE"] = json.dumps(database.django)
        if self._plan.api == "mail":
            self._environment["MAIL_PORT"] = str(self.enter_context(SlowMailServer(self._plan, scene.folder)).port)
        if self._plan.api == "celery":
            self._environment["POSTROOM_CELERY"] = f"{APP}.tasks:app"
        self._client = self.enter_context(scene.talk_to("-m", APP, **self._environment))
        self.callback(scene.end)

    def warm_up(self) -> None:
        self._ask("ready")
        self._start_workers(self._plan.workers)
        self._ask("warm_up")
        self._wait(lambda: len(self._times("ends")) >= len(self._plan.warm_up), "the quick jobs do not end")
        time.sleep(SETTLE_SECONDS)
        self._look()

    def work(self) -> None:
        self._counter.count = 0
        self._began = time.time()
        self._ask("work")
        if self._plan.operation:
            time.sleep(ADDED_AT)
            self._operate()
            time.sleep(SETTLE_SECONDS)
            self._look()
        while not until(self._is_over, LOOK_INTERVAL, pause=0.5):
            self._look()

    def stop(self) -> Outcome:
        self._look()
        for worker in list(self._workers):
            self._stop_worker(worker)
        statuses = [worker.wait(GRACE + 10) for worker in self._stopped]
        starts, ends = self._times("starts"), self._times("ends")
        return Outcome(
            starts=[number for number, _ in starts],
            ends=[number for number, _ in ends],
            seconds=max(at for _, at in ends) - self._began if self._have_all_ended() else TIMEOUT,
            looks=self._looks,
            last_look=Look(workers=0, **self._ask("look")),
            log=self._scene.log(),
            exit_statuses=statuses,
            deliveries=self._counter.count if self._broker == "rabbitmq" else None,
        )

    def _set_up_vhost(self, node: RabbitNode, vhost: str) -> None:
        """Only the workers connect through the proxy, so that what a check reads is not counted."""
        self._scene.url = node.add_vhost(vhost)
        self.callback(node.delete_vhost, vhost)
        if self._plan.has_delivery_limit:
            node.evaluate(
                f'ok = rabbit_policy:set(<<"{vhost}">>, <<"limit">>, <<"{JOB_QUEUES}">>,'
                ' [{<<"delivery-limit">>, 20}], 0, <<"queues">>, <<"tests">>)'
            )
        proxy = self.enter_context(contextlib.closing(Proxy(node.port)))
        proxy.down.tap = self._counter.feed
        self._url_of_workers = proxy.through(self._scene.url)

    def _operate(self) -> None:
        if self._plan.operation == "add":
            self._start_workers(self._plan.added)
        elif self._plan.operation == "reload":
            self._reload()
            time.sleep(LOOK_INTERVAL)
            self._look()
            self._reload()
        else:
            for worker in list(self._workers):
                if self._plan.operation == "restart":
                    self._stop_worker(worker)
                    worker.wait(GRACE + 10)
                    self._start_workers(1)
                else:
                    self._start_workers(1)
                    self._stop_worker(worker)
            for worker in self._stopped:
                worker.wait(GRACE + 10)

    def _start_workers(self, count: int) -> None:
        command = ["worker"]
        if self._plan.api == "process_queue":
            command = ["process_queue", "--all"]
        environment = {**self._environment, "POSTROOM_BROKER": self._url_of_workers}
        ports = free_ports(count)
        for port in ports:
            flags = ["--grace", str(GRACE), "--health", f"127.0.0.1:{port}"]
            self._workers.append(self._scene.start("-m", "postroom", *command, *flags, **environment))
        self._wait(lambda: all(map(_is_ready, ports)), "a worker does not get ready")

    def _stop_worker(self, worker: subprocess.Popen[bytes]) -> None:
        worker.terminate()
        self._workers.remove(worker)
        self._stopped.append(worker)

    def _reload(self) -> None:
        expected = self._scene.log().count("loaded the new code") + len(self._workers)
        for worker in self._workers:
            worker.send_signal(signal.SIGHUP)
        self._wait(lambda: self._scene.log().count("loaded the new code") >= expected, "a reload does not end")

    def _look(self) -> None:
        self._looks.append(Look(workers=len(self._workers), **self._ask("look")))

    def _ask(self, word: str) -> Any:
        print(word, file=self._client.stdin, flush=True)
        answer = self._client.stdout.readline()
        assert answer, f"the client has exited on {self._broker}:\n{self._scene.log()[-2000:]}"
        return json.loads(answer)

    def _wait(self, condition: Callable[[], bool], complaint: str) -> None:
        is_true = until(condition, STARTUP_TIMEOUT, pause=0.2)
        assert is_true, f"{complaint} on {self._broker}:\n{self._scene.log()[-2000:]}"

    def _is_over(self) -> bool:
        return self._have_all_ended() or time.time() > self._began + TIMEOUT

    def _have_all_ended(self) -> bool:
        return len(dict(self._times("ends"))) == len(self._plan.warm_up) + len(self._plan.work)

    def _times(self, name: str) -> list[tuple[int, float]]:
        return [(int(number), float(at)) for number, at in map(str.split, self._scene.effects(name))]


def _is_ready(port: int) -> bool:
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{port}/readyz", timeout=STARTUP_TIMEOUT).close()
    except OSError:  # The worker does not listen yet, or answers with 503.
        return False
    return True


class SlowMailServer(MailServer):
    """Takes as long to accept a mail as the plan says, and records that as the job's run."""

    def __init__(self, plan: Plan, folder: Path) -> None:
        super().__init__()
        self._calls = {f"job{call.number}@example.com": call for call in (*plan.warm_up, *plan.work)}
        self._folder = folder

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:  # noqa: N802
        call = self._calls[envelope.rcpt_tos[0]]
        self._record(call.number, "starts")
        await asyncio.sleep(call.seconds)
        self._record(call.number, "ends")
        return await super().handle_DATA(server, session, envelope)

    def _record(self, number: int, name: str) -> None:
        with (self._folder / name).open("a") as file:
            file.write(f"{number} {time.time()}\n")
