"""Jobs that change their whole process."""

import ctypes
import importlib
import os
import signal
import threading
import time
from pathlib import Path

from postroom import current_event, job

from .acts import note

FOLDER = Path(os.environ["STAGE_FOLDER"])


def ring(*_: object) -> None:
    raise TimeoutError


signal.signal(signal.SIGALRM, ring)


def note_end(name: str) -> None:
    is_main = threading.current_thread() is threading.main_thread()
    note("end", n=name, directory=Path.cwd().name, attempt=current_event().attempt, is_main=is_main)


@job("moves")
def moves(name: str) -> None:
    note("begin", n=name, directory=Path.cwd().name)
    (FOLDER / name).mkdir(exist_ok=True)
    try:
        os.chdir(FOLDER / name)
    except Exception:  # noqa: BLE001 - it must not catch ours
        note("caught", n=name)
    time.sleep(0.1)
    note_end(name)


@job("delegates")
def delegates() -> None:
    helper = threading.Thread(target=os.chdir, args=(FOLDER,))
    helper.start()
    helper.join()
    note_end("delegates")


@job("alarms")
def alarms(name: str) -> None:
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    note_end(name)


@job("stays")
def stays() -> None:
    note("begin", n="stays", process=os.getpid(), directory=Path.cwd().name)
    while not (FOLDER / "gate").exists():
        time.sleep(0.02)
    os.chdir(Path.cwd())
    note_end("stays")


@job("rings", max_attempts=1)
def rings(name: str) -> None:
    try:
        if name == "alarm":
            signal.alarm(1)
        else:
            signal.setitimer(signal.ITIMER_REAL, 0.01)
        time.sleep(60)
    except TimeoutError:
        note_end(name)


@job("draws", max_attempts=1)
def draws(name: str) -> None:
    pyplot = importlib.import_module("matplotlib.pyplot")
    getattr(pyplot, name)()
    note("drawn", n=os.getpid())


@job("complains", max_attempts=1)
def complains() -> None:
    raise ValueError("cannot move the main thread of this topic")


@job("audits")
def audits() -> None:
    # Python decodes the arguments of an event only if there is an audit hook.
    try:
        ctypes.pythonapi.PySys_Audit(b"probe", b"s", b"\xff")
    except UnicodeDecodeError:
        note("hooks", n=True)
    else:
        note("hooks", n=False)
