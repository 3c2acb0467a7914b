"""Imitates Windows in the process that imports this module.

It removes Unix-only names from the standard library, and Postroom's modules see ``sys.platform`` as ``win32``.
"""

import os
import select
import signal
import socket
import sys
import time
from importlib import import_module

PLATFORM_AWARE_MODULES = """
asyncio concurrent.futures.thread django.core.files.locks django.utils.autoreload logging multiprocessing random
shutil socketserver subprocess tempfile threading uuid
"""
"""These have their own code for Windows, which cannot run here. So they are imported first."""

MISSING_NAMES = {
    os: """fork forkpty register_at_fork killpg getpgid setsid statvfs pread memfd_create waitid sysconf geteuid
        sched_getaffinity getloadavg O_DIRECTORY O_NOFOLLOW WNOHANG""",
    select: "poll",
    signal: "SIGALRM SIGCHLD SIGHUP SIGKILL SIGPIPE SIGQUIT SIGURG SIGUSR1 SIGUSR2 pthread_sigmask siginterrupt",
    socket: "MSG_DONTWAIT",
    time: "tzset",
}
MISSING_MODULES = "fcntl grp pty pwd resource termios"


class System(type(sys)):
    @property
    def platform(self) -> str:
        caller = str(sys._getframe(1).f_globals.get("__name__"))
        return "win32" if caller.startswith("postroom") else vars(sys)["platform"]


sys.__class__ = System
for name in PLATFORM_AWARE_MODULES.split():
    import_module(name)
for module, names in MISSING_NAMES.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.update(dict.fromkeys(MISSING_MODULES.split()))
