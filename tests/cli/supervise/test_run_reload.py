"""``postroom run --reload``: saved code runs at once, and no event is lost or done twice."""

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from testbed.waiting import TIMEOUT, eventually
from testbed.written import whole_lines
from tests.project import Project

from .supervised_processes import SupervisorProcess, descendants

WORKER = """
import os, time
from postroom import assign_queue, current_event
from .queues import Invite, invites

@assign_queue(invites)
def send(event: Invite) -> None:
    with open("begun", "a") as begun:
        begun.write(current_event().id)
    while {waits} and not os.path.exists("gate"):
        time.sleep(0.01)
    with open("done", "a") as done:
        done.write("{version} " + current_event().id + "\\n")
"""

ANOTHER = """
from postroom import assign_queue

@assign_queue("{queue}")
def greet(event: dict) -> None:
    with open("greeted", "a") as done:
        done.write(event["name"])
"""

GUEST = b'{"email": "ada@example.com", "team": 1}'


class Shop:
    """The application, its worker in a version, and what it has done."""

    def __init__(
        self, project: Project, running: Callable[[], SupervisorProcess], version: str = "one", waits: bool = False
    ) -> None:
        self.project = project
        self.broker = connect(project.broker)
        self.save(version, waits)
        self.running = running()
        self.running.until("consuming")

    def save(self, version: str, waits: bool = False) -> None:
        """Writes the worker in another version. ``waits``: each event, until there is a file ``gate``."""
        workers = self.project.folder / "shop" / "workers.py"
        workers.write_text(WORKER.format(version=version, waits=waits))

    def publish(self) -> str:
        message = Message(new_id(), GUEST, {}, time.time())
        self.broker.publish(self.project.invites, [message], 0, TIMEOUT)
        return message.id

    def done(self) -> list[tuple[str, str]]:
        """Version and event of each that was done."""
        lines = whole_lines(self.project.folder / "done")
        return [(version, event) for version, event in (line.split() for line in lines)]

    def consumer(self) -> int:
        pids = []
        for pid in descendants(self.running.process.pid):
            with suppress(FileNotFoundError, ProcessLookupError):  # A replaced executor may exit at any moment.
                if b"\0worker\0" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    pids.append(pid)
        (pid,) = pids
        return pid


@pytest.fixture(params=["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:

    if request.param == "sqlite":
        return Project(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    return Project(tmp_path, request.getfixturevalue("rabbit_node").url)


@pytest.fixture
def running(project: Project) -> Iterator[Callable[[], SupervisorProcess]]:
    started: list[SupervisorProcess] = []

    def start() -> SupervisorProcess:
        started.append(SupervisorProcess(project, "--reload"))
        return started[-1]

    yield start
    for each in started:
        each.process.kill()
        each.process.wait()


@pytest.fixture
def shop(project: Project, running: Callable[[], SupervisorProcess]) -> Iterator[Callable[..., Shop]]:
    started: list[Shop] = []

    def start(**options: object) -> Shop:
        started.append(Shop(project, running, **options))  # type: ignore[arg-type]
        return started[-1]

    yield start
    for each in started:
        each.broker.close()


@pytest.mark.medium
def test_a_saved_worker_takes_over_and_the_connection_stays(shop: Callable[..., Shop]) -> None:
    running_shop = shop()
    consumer = running_shop.consumer()
    first = running_shop.publish()
    eventually(lambda: running_shop.done() == [("one", first)], running_shop.running.printed)
    running_shop.save("two")
    running_shop.running.until("loaded the new code")
    second = running_shop.publish()
    eventually(lambda: running_shop.done() == [("one", first), ("two", second)], running_shop.running.printed)
    assert running_shop.consumer() == consumer
    assert "connected to RabbitMQ again" not in running_shop.running.printed()
    assert running_shop.running.end() == 0


@pytest.mark.medium
def test_the_old_code_finishes_running_events_and_the_new_code_runs_the_rest(shop: Callable[..., Shop]) -> None:
    running_shop = shop(version="one", waits=True)
    events = [running_shop.publish() for _ in range(3)]
    eventually((running_shop.project.folder / "begun").exists, running_shop.running.printed)
    running_shop.save("two")
    running_shop.running.until("loaded the new code")
    (running_shop.project.folder / "gate").touch()
    eventually(lambda: len(running_shop.done()) == 3, running_shop.running.printed)
    assert running_shop.running.end() == 0
    assert sorted(event for _, event in running_shop.done()) == sorted(events)
    versions = dict(event[::-1] for event in running_shop.done())
    assert versions[events[0]] == "one"
    assert versions[events[2]] == "two"


@pytest.mark.slow
@pytest.mark.parametrize("project", ["sqlite"], indirect=True)
def test_two_saves_within_a_second_are_two(project: Project, shop: Callable[..., Shop]) -> None:
    """Python takes what it has compiled for that of any source of the same size and second."""
    project.environment.pop("PYTHONDONTWRITEBYTECODE", None)
    running_shop = shop()
    workers = project.folder / "shop" / "workers.py"
    saved = project.folder / "saved"
    saved.write_text(WORKER.format(version="two", waits=False))
    shutil.copystat(workers, saved)
    saved.rename(workers)
    running_shop.running.until("loaded the new code")
    event = running_shop.publish()
    eventually(lambda: running_shop.done() == [("two", event)], running_shop.running.printed)
    assert running_shop.running.end() == 0


@pytest.mark.slow
def test_a_new_queue_in_a_new_file_is_running(shop: Callable[..., Shop]) -> None:
    running_shop = shop()
    name = running_shop.project.invites.replace("invites", "greetings")
    workers = running_shop.project.folder / "shop" / "workers"
    text = (running_shop.project.folder / "shop" / "workers.py").read_text().replace("from .", "from ..")
    workers.mkdir()
    (workers / "__init__.py").write_text("")
    (workers / "invites.py").write_text(text)
    (running_shop.project.folder / "shop" / "workers.py").unlink()
    running_shop.running.until("loaded the new code")
    (workers / "greetings.py").write_text(ANOTHER.format(queue=name))
    running_shop.running.until(f"loaded the new code .*{name}")
    running_shop.project.ok("publish", name, '{"name": "Ada"}')
    greeted = running_shop.project.folder / "greeted"
    eventually(lambda: greeted.exists() and greeted.read_text() == "Ada", running_shop.running.printed)
    event = running_shop.publish()
    eventually(lambda: ("one", event) in running_shop.done(), running_shop.running.printed)
    (workers / "greetings.py").unlink()
    running_shop.running.until(
        rf"loaded the new code .*{name}[\s\S]*loaded the new code in \S+ s: consuming {running_shop.project.invites}$"
    )
    assert running_shop.running.end() == 0


@pytest.mark.slow
@pytest.mark.parametrize("project", ["sqlite"], indirect=True)
def test_a_syntax_error_is_shown_and_waited_out(shop: Callable[..., Shop]) -> None:
    running_shop = shop()
    (running_shop.project.folder / "shop" / "workers.py").write_text("def broken(:\n")
    running_shop.running.until("the new code cannot start")
    running_shop.running.until("SyntaxError")
    assert "importlib" not in running_shop.running.printed()  # the way to it is nobody's concern
    event = running_shop.publish()
    eventually(lambda: running_shop.done() == [("one", event)], running_shop.running.printed)
    running_shop.save("two")
    running_shop.running.until("loaded the new code")
    another = running_shop.publish()
    eventually(lambda: running_shop.done()[-1] == ("two", another), running_shop.running.printed)
    assert running_shop.running.end() == 0


@pytest.mark.slow
@pytest.mark.parametrize("project", ["sqlite"], indirect=True)
def test_a_half_written_file_is_waited_out(project: Project, running: Callable[[], SupervisorProcess]) -> None:
    """Broken from the start, it waits for a save. Many editors first empty a file and then write it: for a moment the
    application has no worker."""
    workers = project.folder / "shop" / "workers.py"
    workers.write_text("import no_such_thing\n")
    supervisor = running()
    supervisor.until("waiting for a file to be saved")
    assert "no_such_thing" in supervisor.printed()
    workers.write_text("")
    supervisor.until("there is nothing to run")
    workers.write_text(WORKER.format(version="one", waits=False))
    supervisor.until("consuming")
    assert supervisor.end() == 0


@pytest.mark.slow
@pytest.mark.parametrize("project", ["sqlite"], indirect=True)
def test_a_save_before_it_waits_for_one_counts(project: Project, running: Callable[[], SupervisorProcess]) -> None:
    mended = WORKER.format(version="one", waits=False)
    (project.folder / "shop" / "workers.py").write_text(
        f"with open(__file__, 'w') as its:\n    its.write({mended!r})\nraise ImportError('saved while this was read')"
    )
    supervisor = running()
    supervisor.until("consuming")
    assert "saved while this was read" in supervisor.printed()
    assert supervisor.end() == 0
