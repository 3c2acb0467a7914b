"""Starts simulated processes: Python modules as programs, and the copies that an executor forks."""

import os
import signal
import sys
import time
from collections.abc import Sequence
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from typing import Any

from postroom.base.system.child_processes import PR_SET_PDEATHSIG
from postroom.core.executor import executor
from postroom.core.executor.handler_log import HandlerLog
from postroom.core.executor.protocol import Declared, Fork, Forked, Start

from . import sockets
from .kernel import Process, current, exit_process

IMPORT_SECONDS = (0.05, 0.4)
"""The shortest and the longest startup time of a new interpreter."""
FORK_SECONDS = 0.01


def start(name: str, module: str, *arguments: str, **environment: str) -> Process:
    """Starts ``python -m MODULE ARGUMENTS`` as a child of the calling process, with extra environment variables."""
    parent = current().process

    def main() -> None:
        time.sleep(parent.kernel.chance.uniform(*IMPORT_SECONDS))
        sys.argv = [module, *arguments]  # the program reads them before another one can run
        _run_as_main(module)

    return Process(parent.kernel, name, main, parent, parent.environment | environment)


def _run_as_main(module: str) -> None:
    """Runs a module. ``runpy.run_module`` would fail on the loader that pytest gives to the modules of a plugin."""
    spec = find_spec(module)
    if spec.submodule_search_locations is not None:
        spec = find_spec(f"{module}.__main__")
    code = SourceFileLoader(spec.name, spec.origin).get_code(spec.name)
    exec(code, {"__name__": "__main__", "__package__": spec.parent, "__spec__": spec, "__file__": spec.origin})


class Popen:
    """Replaces ``subprocess.Popen`` for commands of the form ``python -m MODULE``."""

    def __init__(self, command: Sequence[str], pass_fds: Sequence[int] = (), **_: Any) -> None:
        module, *arguments = command[command.index("-m") + 1 :]
        self._process = start(module.rpartition(".")[2], module, *arguments)
        self.pid = self._process.pid
        self.wait = self._process.wait
        sockets.inherit(self._process, pass_fds)

    def __class_getitem__(cls, item: object) -> type:
        return cls

    def poll(self) -> int | None:
        return self._process.status


def fork_executor(
    channel: executor.ConsumerChannel, request: Fork, declared: Declared, start: Start
) -> executor.ConsumerChannel:
    """Replaces the executor's ``_forked``. A greenlet cannot be copied, so the copy begins where a fork returns."""
    original, descriptors = current().process, channel.received

    def main() -> None:
        time.sleep(FORK_SECONDS)
        child_channel = executor.ConsumerChannel(*descriptors)
        child_channel.send(Forked(os.getpid()), *([] if request.template else [declared]))
        executor.work(child_channel, declared, start, HandlerLog(start.log))

    current().step("fork")
    name = "template" if request.template else "executor"
    copy = Process(original.kernel, name, main, original.parent, dict(original.environment))
    copy.handlers = dict(original.handlers)
    copy.dies_with_parent = True
    sockets.inherit(copy, descriptors)
    sockets.by_descriptor[descriptors[0]].close_in(original)
    return channel


def kill(pid: int, number: int) -> None:
    """Replaces ``os.kill`` and ``os.killpg``. Every process leads a group that has no other member."""
    thread = current()
    thread.kernel.processes[pid].signal(number)
    if thread.process.status is not None:
        exit_process(thread.process.status)


def waitpid(pid: int, options: int) -> tuple[int, int]:
    assert (pid, options) == (-1, os.WNOHANG)
    children = current().process.children
    for child in children:
        if child.status is not None:
            children.remove(child)
            return child.pid, -child.status if child.status < 0 else child.status << 8
    return 0, 0


def prctl(option: int, value: int | bytes) -> bool:
    process = current().process
    process.dies_with_parent |= option == PR_SET_PDEATHSIG
    return True


def set_handler(number: int, handler: Any) -> Any:
    previous_handler = get_handler(number)
    current().process.handlers[number] = handler
    return previous_handler


def get_handler(number: int) -> Any:
    return current().process.handlers.get(number, signal.SIG_DFL)


def dump_stacks_on(number: int, **_: Any) -> None:
    """Replaces ``faulthandler.register``."""
    set_handler(number, lambda *_: print("the stacks of all threads were requested"))
