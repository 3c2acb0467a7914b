"""The worker of a printed unit follows a symbolic link to each new release."""

import re
import shlex
import shutil
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from testbed.linked_releases import Releases
from testbed.waiting import TIMEOUT, eventually

SLOW_IMPORT = """
import sys
if "deploy" not in sys.argv and not sys.argv[0].endswith("snapshot.py"):
    (SHARED / "importing").touch()
while (SHARED / "importing").exists():
    time.sleep(0.05)
"""


@contextmanager
def running(site):
    """Starts the first service as systemd would. Yields its process, and a function that reads its log."""
    unit = site.printed("systemd").split("[Service]")[1]
    assert "/releases/" not in unit
    command = shlex.split(re.findall(r"ExecStart=(.*)", unit)[0])
    folder = re.findall(r"WorkingDirectory=(.*)", unit)[0]
    environment = dict(re.findall(r"Environment=(\w+)=(.*)", unit))
    log = site.current.with_name("log")
    with log.open("w") as file:
        worker = subprocess.Popen(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stderr=file)
    try:
        yield worker, log.read_text
    finally:
        worker.send_signal(signal.SIGQUIT)
        worker.wait(TIMEOUT)


def reload(worker, log, expected="loaded the new code"):
    before = log().count(expected)
    worker.send_signal(signal.SIGHUP)
    eventually(lambda: log().count(expected) > before, log)


@pytest.mark.parametrize("kind", ["plain", pytest.param("django", marks=pytest.mark.slow)])
def test_a_reload_follows_the_link_beside_a_long_job(tmp_path, kind):
    site = Releases(tmp_path, f"sqlite:///{tmp_path}/queues.db", is_django=kind == "django")
    with running(site) as (worker, log):
        site.begin_export(log)
        site.add_release()
        reload(worker, log)
        assert site.mail(log) == 2
        assert site.finish_export(log) == ["began 1", "ended 1"]


@pytest.mark.slow
def test_a_worker_survives_a_broken_release_and_the_deletion_of_its_first(tmp_path):
    site = Releases(tmp_path, f"sqlite:///{tmp_path}/queues.db", is_django=True)
    with running(site) as (worker, log):
        assert site.mail(log) == 1
        site.add_release()
        shutil.rmtree(site.current / "venv")
        reload(worker, log, expected="the old code keeps running")
        assert site.mail(log) == 1
        assert Path(f"/proc/{worker.pid}/cwd").resolve().name == "1"
        site.add_release()
        shutil.rmtree(tmp_path / "releases" / "1")
        reload(worker, log)
        assert site.mail(log) == 3


@pytest.mark.slow
def test_a_reload_during_the_start_is_not_lost(tmp_path):
    site = Releases(tmp_path, f"sqlite:///{tmp_path}/queues.db", is_django=False)
    with (site.current / "shop" / "jobs.py").open("a") as file:
        file.write(SLOW_IMPORT)
    with running(site) as (worker, log):
        eventually((tmp_path / "importing").exists, log)
        site.add_release()
        worker.send_signal(signal.SIGHUP)
        (tmp_path / "importing").unlink()
        site.mail_until(2, log)


@pytest.mark.medium
def test_a_link_that_moves_while_the_worker_starts_is_followed(tmp_path):
    site = Releases(tmp_path, f"sqlite:///{tmp_path}/queues.db", is_django=False)
    (packages,) = site.current.glob("venv/lib/*/site-packages")
    pause = "import os, sys, time\nwhile 'worker' in sys.orig_argv and not os.path.exists('../../go'):\n"
    (packages / "pause.py").write_text(pause + "    open('../../starting', 'w').close()\n    time.sleep(0.05)\n")
    (packages / "pause.pth").write_text("import pause\n")
    with running(site) as (worker, log):
        eventually((tmp_path / "starting").exists, log)
        site.add_release()
        (tmp_path / "go").touch()
        assert site.mail(log) == 2
        site.add_release()
        reload(worker, log)
        assert site.mail(log) == 3
