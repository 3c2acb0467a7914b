"""A process under gevent exits while one of Postroom's threads is destroying its hub."""

import os
import subprocess
import sys

import pytest

from testbed.waiting import TIMEOUT
from tests.core.publish.conftest import PausableBroker

PROGRAM = """
import atexit, gevent.hub, gevent.monkey, os, time
gevent.monkey.patch_all()
destroying = []
destroy = gevent.hub.Hub.destroy

def destroy_slowly(hub, **options):
    destroying.append(hub)
    gevent.sleep(0.2)
    destroy(hub, **options)
    destroying.remove(hub)

def report():
    gevent.monkey.get_original("time", "sleep")(0.05)
    print(len(destroying))

gevent.hub.Hub.destroy = destroy_slowly
atexit.register(report)  # It runs last.

from postroom import job

@job("greenlets")
def send_mail() -> None: ...

send_mail.enqueue()
"""


@pytest.mark.medium
def test_python_ends_no_thread_inside_its_hub(pausable_broker: PausableBroker, tmp_path) -> None:
    (tmp_path / "web.py").write_text(PROGRAM)
    environment = {**os.environ, "POSTROOM_BROKER": pausable_broker.url}
    command = [sys.executable, "web.py"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
    assert (done.returncode, done.stdout) == (0, "0\n"), done.stderr
