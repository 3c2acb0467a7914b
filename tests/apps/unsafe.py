"""Jobs that change their whole process."""

import os
import signal
import sys
import threading
import time
import types
from pathlib import Path

from postroom import current_event, job

from .acts import note

FOLDER = Path(os.environ["STAGE_FOLDER"])

if os.environ.get("WITH_ALARM"):
    signal.signal(signal.SIGALRM, lambda *_: None)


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
    note("begin", n="stays", directory=Path.cwd().name)
    while not (FOLDER / "gate").exists():
        time.sleep(0.02)
    os.chdir(Path.cwd())
    note_end("stays")


@job("draws")
def draws() -> None:
    sys.modules.setdefault("matplotlib.pyplot", types.ModuleType("matplotlib.pyplot"))
    note_end("draws")
