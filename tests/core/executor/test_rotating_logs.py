"""Several executors share the file of an application's rotating log handler."""

import gzip

import pytest

PROCESSES = 3
LINES = 150

APP = """
import gzip, logging.handlers, os, pathlib, time
from postroom import job
from tests.apps.acts import folder, note

def compress(source, destination):
    pathlib.Path(destination).write_bytes(gzip.compress(pathlib.Path(source).read_bytes()))
    os.remove(source)

log = folder() / "app.log"
handler = logging.handlers.{handler}
handler.rotator = {rotator}
logging.getLogger("shop").addHandler(handler)

@job("logs", thread_safe=False, processes={processes})
def logs(number: int) -> None:
    (folder() / f"ready-{{number}}").touch()
    while len(list(folder().glob("ready-*"))) < {processes}:
        time.sleep(0.01)
    for line in range({lines}):
        logging.getLogger("shop").warning("%d-%03d", number, line)
        time.sleep({pause})
    note("end", n=number)
"""


def log_side_by_side(stage, handler, rotator=None, pause=0.001):
    """Returns the lines of each file."""
    source = APP.format(handler=handler, rotator=rotator, processes=PROCESSES, lines=LINES, pause=pause)
    (stage.folder / "logging_app.py").write_text(source)
    stage.publish("logs", *({"number": number} for number in range(PROCESSES)))
    stage.fork("-m", "postroom", "worker", "--app", "logging_app", PYTHONPATH=f"{stage.folder}:src:.")
    stage.until(lambda: len(stage.ns()) == PROCESSES)
    assert "Logging error" not in stage.log()
    contents = {path.name: path.read_bytes() for path in stage.folder.glob("app.log*")}
    if rotator:
        contents = {name: data if name == "app.log" else gzip.decompress(data) for name, data in contents.items()}
    return [data.decode().split() for data in contents.values()]


def assert_complete(files):
    assert len(files) > 1
    expected = [f"{number}-{line:03}" for number in range(PROCESSES) for line in range(LINES)]
    assert sorted(line for lines in files for line in lines) == expected


@pytest.mark.parametrize("rotator", ["compress", pytest.param(None, marks=pytest.mark.medium)])
def test_a_log_that_rotates_by_size_loses_no_line(stage, rotator):
    assert_complete(log_side_by_side(stage, "RotatingFileHandler(log, maxBytes=600, backupCount=4)", rotator))


@pytest.mark.slow
@pytest.mark.parametrize("delay", [False, True])
def test_a_log_that_rotates_by_time_loses_no_line(stage, delay):
    assert_complete(log_side_by_side(stage, f"TimedRotatingFileHandler(log, when='S', delay={delay})", pause=0.025))
