"""Patches the operating system's interfaces with simulated ones. This is permanent, so it needs its own process."""

import _thread
import asyncio
import datetime
import faulthandler
import gc
import io
import logging
import os
import queue
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, MutableMapping
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any

from postroom.base.system import (
    child_processes,
    container,
    disks,
    idle_threads,
    interruption,
    process_tree,
    process_usage,
    threads,
)
from postroom.core.executor import executor, fork, lifeline, memory_release, random_generators, report, thread_safety
from postroom.core.runtime import stop_signal

from . import blocking, programs, sockets
from .kernel import BOOT, Kernel, current, exit_process

EPOCH = datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC).timestamp()
"""The wall-clock time at which a machine starts."""


def install(kernel: Kernel, seed: int) -> None:
    entropy = random.Random(f"{seed} entropy")
    random.seed(seed)
    replace(
        {
            time: {
                "monotonic": lambda: kernel.now,
                "thread_time": lambda: current().cpu_seconds,
                "time": lambda: EPOCH - BOOT + kernel.now,
                "sleep": lambda seconds: current().sleep(seconds),
            },
            threading: {
                "Lock": blocking.Lock,
                "_allocate_lock": blocking.Lock,
                "get_ident": lambda: current().ident,
                "get_native_id": lambda: current().ident,
                "current_thread": lambda: current().handle,
                "main_thread": lambda: current().process.main.handle,
            },
            threading.Thread: {"start": blocking.start, "join": blocking.join, "is_alive": blocking.is_alive},
            ThreadPoolExecutor: {"submit": blocking.submit},
            _thread: {"start_new_thread": blocking.start_new_thread},
            queue: {"SimpleQueue": blocking.SimpleQueue, "time": lambda: kernel.now},
            asyncio: {"new_event_loop": sockets.EventLoop},
            asyncio.events: {"new_event_loop": sockets.EventLoop},
            socket: {
                "socketpair": sockets.socketpair,
                "send_fds": sockets.send_fds,
                "recv_fds": sockets.recv_fds,
                "gethostname": lambda: "simulated",
            },
            os: {
                "environ": _Environment(),
                "getpid": lambda: current().process.pid,
                "getppid": lambda: (current().process.parent or current().process).pid,
                "getpgid": lambda pid: pid,
                "kill": programs.kill,
                "killpg": programs.kill,
                "waitpid": programs.waitpid,
                "_exit": exit_process,
                "urandom": entropy.randbytes,
                "set_inheritable": _do_nothing,
                "register_at_fork": _do_nothing,
            },
            random: {"_urandom": entropy.randbytes},
            signal: {"signal": programs.set_handler, "getsignal": programs.get_handler, "siginterrupt": _do_nothing},
            faulthandler: {"register": programs.dump_stacks_on},
            subprocess: {"Popen": programs.Popen},
            gc: {"freeze": _do_nothing},
            sys: {"stdin": io.StringIO()},
            logging.Logger: {"callHandlers": _log},
            # Postroom's own functions that use the system by other means.
            child_processes: {"prctl": programs.prctl},
            container: {
                "cores": lambda: kernel.cores,
                "available_memory": kernel.available_memory,
                "max_threads": _do_nothing,
                "allow_open_files": lambda wanted: min(wanted, kernel.open_files),
            },
            process_usage: {
                "resident": kernel.resident,
                "peak_resident": kernel.resident,
                "process_times": _do_nothing,
                "thread_times": lambda _, ident: _thread_times(kernel, ident),
            },
            process_tree: {"is_visible": lambda: False},  # so no real process or socket is touched
            process_usage.ChildrenMeter: {"measure": lambda *_: (0.0, 0)},
            thread_safety: {"activate": _do_nothing},
            stop_signal: {"note": _do_nothing},  # Simulated jobs start no programs.
            idle_threads: {"free_thread_locals_soon": _do_nothing},
            memory_release: {"share_one_heap": _do_nothing},
            disks: {"find_nearly_full_local_disks": list},
            executor: {"_forked": programs.fork_executor, "socket": _socket_module()},
            fork: {"obstacle": lambda _: ""},
            lifeline: {"attach": _do_nothing, "exit_with_children": lambda: exit_process(1)},
            random_generators: {"start_watching": _do_nothing},
            report: {"peak": lambda: current().process.memory},
            threads: {"_thread_local": blocking.Local()},
            interruption: {"raise_in_thread": blocking.raise_in_thread},
        }
    )


def replace(replacements: dict[Any, dict[str, Any]]) -> None:
    """Sets these attributes, and also replaces the functions and classes that Postroom has imported by name."""
    by_original = {}
    for owner, attributes in replacements.items():
        for name, replacement in attributes.items():
            if callable(original := getattr(owner, name)) and isinstance(owner, ModuleType):
                by_original[id(original)] = original, replacement  # the original is kept, so its id is not reused
            setattr(owner, name, replacement)
    for name, module in list(sys.modules.items()):
        if name.startswith("postroom."):
            imported_replacements = {
                attribute: by_original[id(value)][1]
                for attribute, value in vars(module).items()
                if id(value) in by_original
            }
            vars(module).update(imported_replacements)


def _thread_times(kernel: Kernel, ident: int) -> process_usage.ThreadTimes | None:
    if not ident:
        return None
    thread = kernel.threads[ident]
    # A thread that waits for the GIL wakes up at each switch interval.
    return process_usage.ThreadTimes(thread.cpu_seconds, 0.0, int(thread.gil_wait_seconds / sys.getswitchinterval()))


def _socket_module() -> ModuleType:
    """Returns ``socket`` as an executor sees it, which opens a descriptor that it has inherited."""
    module = ModuleType("socket")
    module.socket = lambda fileno: sockets.Socket(sockets.by_descriptor[fileno])
    module.recv_fds = sockets.recv_fds
    return module


class _Environment(MutableMapping[str, str]):
    """The environment variables of the running process."""

    def __getitem__(self, name: str) -> str:
        return current().process.environment[name]

    def __setitem__(self, name: str, value: str) -> None:
        current().process.environment[name] = value

    def __delitem__(self, name: str) -> None:
        del current().process.environment[name]

    def __iter__(self) -> Iterator[str]:
        return iter(current().process.environment)

    def __len__(self) -> int:
        return len(current().process.environment)

    def copy(self) -> dict[str, str]:
        return dict(self)


def _log(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Writes a record to the machine's log. It bypasses the handlers, because all processes share the loggers."""
    thread = current()
    thread.kernel.write(thread.process, f"{record.levelname.lower()} {logging.Formatter().format(record)}")


def _do_nothing(*arguments: object, **keywords: object) -> None:
    pass
