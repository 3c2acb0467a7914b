"""Runs the shop for a person, and stages its faults one at a time.

    python -m soaks.night serve FOLDER         # until Ctrl-C
    python -m soaks.night stage FOLDER FAULT   # or "random", which does not say which
    python -m soaks.night mend FOLDER          # mends the fault, and says which it was
    python -m soaks.night list

Give the operator the dashboard's address, FOLDER/alerts.txt, and FOLDER/manage, which is the shop's manage.py. Let
the shop run for four minutes before the first fault, so that Postroom knows what is usual."""

import argparse
import random
import shlex
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from testbed.scene import ROOT, until
from testbed.waiting import TIMEOUT

from .faults import FAULTS, Expected, Unavailable
from .shop import Shop, shop

NEXT_STEP = 60.0
"""Seconds between the steps of a fault that gets worse."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    verbs = parser.add_subparsers(dest="verb", required=True)
    verbs.add_parser("list")
    for verb in ("serve", "mend", "stage"):
        its = verbs.add_parser(verb)
        its.add_argument("folder", type=Path)
    its.add_argument("fault", choices=["random", *FAULTS])
    args = parser.parse_args()
    if args.verb == "list":
        for name, fault in FAULTS.items():
            print(f"{name:18} {fault.__doc__}")
        return
    wanted, staged = args.folder / ".wanted", args.folder / ".staged"
    if args.verb == "serve":
        args.folder.mkdir(parents=True, exist_ok=True)
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        with suppress(KeyboardInterrupt), shop() as running:
            _serve(running, args.folder, wanted, staged)
        return
    if not staged.exists():
        sys.exit(f"no shop is served in {args.folder}")
    before = staged.read_text()
    name = "" if args.verb == "mend" else random.choice(list(FAULTS)) if args.fault == "random" else args.fault
    wanted.write_text(name)
    if not until(lambda: staged.read_text() == name, 3 * TIMEOUT, 0.2):
        sys.exit("the shop has not done it: look at the output of serve")
    if before and before != name:
        print(f"mended {before}: {FAULTS[before].__doc__}")


def _serve(its: Shop, folder: Path, wanted: Path, staged: Path) -> None:
    _write_manage(its, folder / "manage")
    for file in (wanted, staged, folder / "alerts.txt"):
        file.write_text("")
    print(f"dashboard: {its.dashboard}\nalerts: {folder}/alerts.txt\ncommands: {folder}/manage postroom doctor")
    print(f"logs: {its.here.folder}/stderr-*\ndatabase: {its.here.url}", flush=True)
    steps: Iterator[Expected] = iter(())
    next_step, written = None, 0
    try:
        while True:
            if (name := wanted.read_text()) != staged.read_text():
                list(steps)
                steps = FAULTS[name](its) if name else iter(())
                next_step = _advance(steps)
                staged.write_text(name)
            elif next_step is not None and time.monotonic() > next_step:
                next_step = _advance(steps)
            with (folder / "alerts.txt").open("a") as alerts:
                for _, body in its.webhook.received[written:]:
                    alerts.write(f"{time.strftime('%X')} {body['text']}\n\n")
                    written += 1
            time.sleep(0.5)
    finally:
        staged.unlink()


def _advance(steps: Iterator[Expected]) -> float | None:
    """Takes a fault's next step. Returns when the following one is due, unless that would mend it."""
    try:
        expected = next(steps, None)
    except Unavailable as error:
        print(f"the fault cannot be staged: {error}", flush=True)
        return None
    return time.monotonic() + NEXT_STEP if expected is not None and expected.worsens else None


def _write_manage(its: Shop, script: Path) -> None:
    environment = its.here.environment(**its.environment)
    variables = [f"{name}={environment[name]}" for name in ("SCENE_FOLDER", "PYTHONPATH", *its.environment)]
    command = shlex.join(["env", *variables, sys.executable, "-m", "django"])
    script.write_text(f'#!/bin/sh\ncd {shlex.quote(str(ROOT))} && exec {command} "$@"\n')
    script.chmod(0o755)


if __name__ == "__main__":
    main()
