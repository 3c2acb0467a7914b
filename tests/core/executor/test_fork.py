"""Executors are forked after one import of the application, if that is safe."""

import os
import signal
import sys

import pytest

from tests.core.consumer.stage import alive, children, kill, templates

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Postroom forks only on Linux")

APP = """
import logging, multiprocessing, os, random, socket, sqlite3, subprocess, tempfile, threading, time
from postroom import Queue, assign_queue
from tests.apps.acts import act, folder, note

note("import")
{left_behind}

@assign_queue(Queue("jobs", max_attempts=1, max_crashes=1), **{options!r})
def work(event):
    note("version", version={version}, drawn=random.random())
    act(event)
"""


def write(stage, left_behind="", *, version=1, processes=2, **options):
    """Writes the application. Its import runs the code ``left_behind``, and ``options`` are for ``assign_queue``."""
    source = APP.format(left_behind=left_behind, version=version, options={"processes": processes, **options})
    (stage.folder / "forked_app.py").write_text(source)


def start(stage, *flags):
    environment = {"PYTHONPATH": f"{stage.folder}:src:.", "PYTHONDONTWRITEBYTECODE": "1"}
    return stage.consumer("--all", *flags, app="forked_app", **environment)


def occupy(stage, number):
    """Runs an event in each executor. Returns what they have noted."""
    before = len(stage.effects("version"))
    gate = f"gate-{len(stage.ns('begin'))}"
    stage.publish("jobs", *[{"do": "gate", "gate": gate}] * number)
    stage.until(lambda: len(stage.effects("version")) == before + number)
    stage.open_gate(gate)
    stage.until(lambda: stage.empty("jobs"))
    return stage.effects("version")[before:]


def crash(stage):
    before = len(stage.dead("jobs"))
    stage.publish("jobs", {"do": "os._exit"})
    stage.until(lambda: len(stage.dead("jobs")) > before)


@pytest.mark.medium
def test_the_application_is_imported_once_however_often_executors_die(stage):
    write(stage, "logging.basicConfig(filename=folder() / 'app.log'); statsd = socket.socket(type=socket.SOCK_DGRAM)")
    consumer = start(stage)
    first = occupy(stage, 2)
    for _ in range(3):
        crash(stage)
    noted = first + occupy(stage, 2)
    assert len(stage.effects("import")) == 1
    assert len({each["drawn"] for each in noted}) == 4
    processes = children(consumer.pid) + templates(consumer.pid)
    for pid in processes:  # as systemd does, and a terminal
        os.kill(pid, signal.SIGTERM)
    assert {each["pid"] for each in occupy(stage, 2)} <= set(processes)
    consumer.kill()
    stage.until(lambda: not any(map(alive, processes)))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("left_behind", "why"),
    [
        ("threading.Thread(target=time.sleep, args=(600,), name='agent', daemon=True).start()", "the thread agent"),
        ("import _thread; _thread.start_new_thread(time.sleep, (600,))", "a thread in a compiled library"),
        ("pair = socket.socketpair()", "leaves socket:"),
        ("cache = sqlite3.connect(folder() / 'cache.db')", "cache.db open"),
        ("child = subprocess.Popen(['sleep', '600'])", "starts a process"),
        ("scratch = tempfile.TemporaryDirectory(dir=folder())", "a temporary file or folder"),
        ("scratch = tempfile.mkdtemp(dir=folder())", "a temporary file or folder"),
        ("os.close(tempfile.mkstemp(dir=bytes(folder()))[0])", "a temporary file or folder"),
        ("lock = multiprocessing.get_context('fork').Lock()", "shared memory"),
        ("lock = multiprocessing.get_context('forkserver').Lock()", "starts a process"),  # the default
    ],
)
def test_an_application_that_cannot_be_forked_is_imported_by_each_executor(stage, left_behind, why):
    write(stage, left_behind)
    consumer = start(stage)
    assert {each["pid"] for each in occupy(stage, 2)} == {each["pid"] for each in stage.effects("import")}
    assert templates(consumer.pid) == []
    assert stage.log().count("each executor imports the application itself, because its import") == 1
    assert why in stage.log()


def draw_in_two_executors(stage, generators):
    """Returns the names of those ``generators`` that draw the same number in both. That is the source of a dict."""
    code = f"""
from tests.apps.acts import ACTS, gate
{generators}
def draw(event):
    note("drawn", n={{name: generator.random() for name, generator in generators.items()}})
    gate(event)
ACTS["gate"] = draw
"""
    write(stage, code)
    start(stage)
    occupy(stage, 2)
    first, second = stage.ns("drawn")
    return {name for name in first if first[name] == second[name]}


@pytest.mark.medium
def test_a_random_generator_repeats_its_numbers_only_if_it_has_a_seed(stage):
    generators = """
class Dice(random.Random): pass
generators = {name: random.Random() for name in ("plain", "used", "seeded later", "restored")}
generators |= {"subclass": Dice(), "seeded": random.Random(0), "seed removed": random.Random(0)}
generators["used"].random()
generators["seeded later"].seed(7)
generators["restored"].setstate(random.Random(7).getstate())
generators["seed removed"].seed()
"""
    assert draw_in_two_executors(stage, generators) == {"seeded", "seeded later", "restored"}
    assert len(stage.effects("import")) == 1


@pytest.mark.medium
@pytest.mark.parametrize("is_restored", [False, True])
def test_a_generator_of_numpy_repeats_its_numbers_only_if_it_has_a_seed(stage, is_restored):
    pytest.importorskip("numpy")
    generators = f"""
from numpy.random import Generator, Philox, RandomState, default_rng
class Spawning:
    parent = default_rng()
    def random(self): return self.parent.spawn(1)[0].random()
generators = dict(plain=default_rng(), philox=Generator(Philox()), legacy=RandomState(), spawning=Spawning())
generators |= dict(seeded=default_rng(2**127), seeded_legacy=RandomState(7))
if {is_restored}:
    generators["plain"].bit_generator.state = default_rng(7).bit_generator.state
"""
    repeating = {"seeded", "seeded_legacy", "plain"} if is_restored else {"seeded", "seeded_legacy"}
    assert draw_in_two_executors(stage, generators) == repeating
    assert len(stage.effects("import")) == (2 if is_restored else 1)


@pytest.mark.medium
def test_temporary_files_that_were_deleted_do_not_prevent_forking(stage):
    write(stage, "with tempfile.NamedTemporaryFile(), tempfile.TemporaryDirectory(): pass")
    start(stage)
    occupy(stage, 2)
    assert len(stage.effects("import")) == 1


@pytest.mark.medium
def test_a_thread_of_postroom_that_has_ended_does_not_prevent_forking(stage):
    """Such a thread creates the broker."""
    ended_thread_code = """
from postroom.base.system.threads import call_with_timeout
task = f"/proc/self/task/{call_with_timeout(threading.get_native_id, 'postroom-imports', 60)}"
while os.path.exists(task):
    time.sleep(0.01)
"""
    write(stage, ended_thread_code)
    start(stage)
    occupy(stage, 2)
    assert len(stage.effects("import")) == 1


@pytest.mark.medium
def test_each_executor_has_its_own_lock_and_position_in_a_file(stage):
    (stage.folder / "text").write_text("abc")
    files = """
import fcntl
from tests.apps.acts import ACTS, gate
lock, text = open(folder() / "lock", "w"), open(folder() / "text", "rb", buffering=0)
text.read(1)
def use_files(event):
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        note("refused")
    note("read", n=text.read(1).decode())
    gate(event)
ACTS["gate"] = use_files
"""
    write(stage, files, processes=3)
    start(stage)
    occupy(stage, 3)
    assert (len(stage.effects("import")), len(stage.effects("refused")), stage.ns("read")) == (1, 2, ["b"] * 3)


@pytest.mark.medium
@pytest.mark.parametrize(
    "handler", ["RotatingFileHandler(log, maxBytes=40, backupCount=3)", "TimedRotatingFileHandler(log, when='S')"]
)
def test_a_rotating_log_keeps_its_lines_when_executors_are_replaced(stage, handler):
    logs = f"""
import logging.handlers
from tests.apps.acts import ACTS
log = folder() / "app.log"
logging.getLogger("app").addHandler(logging.handlers.{handler})
ACTS["ok"] = lambda event: logging.getLogger("app").warning("line %04d", event["n"])
"""
    write(stage, logs, processes=1, recycle_events=1000)
    start(stage)
    for first in range(0, 12, 4):
        stage.publish("jobs", {"n": first}, {"do": "wait", "seconds": 0 if first else 1.1})
        stage.publish("jobs", *({"n": n} for n in range(first + 1, first + 4)))
        stage.until(lambda: stage.empty("jobs"))
        crash(stage)
    lines = [line for path in stage.folder.glob("app.log*") for line in path.read_text().splitlines()]
    assert sorted(lines) == [f"line {n:04}" for n in range(12)]
    assert len(stage.effects("import")) == 1


@pytest.mark.medium
def test_forking_can_be_turned_off(stage):
    write(stage)
    start(stage, "--no-fork")
    assert {each["pid"] for each in occupy(stage, 2)} == {each["pid"] for each in stage.effects("import")}


@pytest.mark.medium
def test_a_single_executor_gets_a_template_when_it_is_first_replaced(stage):
    write(stage, processes=1)
    consumer = start(stage)
    occupy(stage, 1)
    assert templates(consumer.pid) == []
    crash(stage)
    occupy(stage, 1)
    stage.until(lambda: len(stage.effects("import")) == 3)  # the replacement, and the executor for suspects
    crash(stage)
    occupy(stage, 1)
    assert len(stage.effects("import")) == 3


@pytest.mark.medium
def test_a_template_that_has_died_is_made_again(stage):
    write(stage)
    consumer = start(stage)
    occupy(stage, 2)
    (first,) = templates(consumer.pid)
    kill(first)
    stage.until(lambda: not templates(consumer.pid))
    crash(stage)
    occupy(stage, 2)
    stage.until(lambda: templates(consumer.pid) not in ([], [first]))


@pytest.mark.slow
def test_only_a_successful_reload_changes_the_code_of_new_executors(stage):
    write(stage)
    consumer = start(stage)
    occupy(stage, 2)
    write(stage, "1 / 0")
    consumer.send_signal(signal.SIGHUP)
    stage.until(lambda: "the old code keeps running" in stage.log())
    crash(stage)
    assert {each["version"] for each in occupy(stage, 2)} == {1}
    write(stage, version=2)
    consumer.send_signal(signal.SIGHUP)
    stage.until(lambda: "loaded the new code" in stage.log())
    crash(stage)
    assert {each["version"] for each in occupy(stage, 2)} == {2}
    stage.until(lambda: len(templates(consumer.pid)) == 1)
