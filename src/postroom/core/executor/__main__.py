"""``python -m postroom.core.executor SOCKET SCOREBOARD``: a consumer starts it, with two file descriptors."""

import gc
import sys

from postroom.base.system.import_hooks import after_import
from postroom.core.runtime import stop_signal

from . import rotating_logs, thread_safety
from .executor import main

if __name__ == "__main__":
    thread_safety.wrap_functions()
    after_import("logging.handlers", rotating_logs.patch)
    stop_signal.watch_children()
    gc.freeze()  # Postroom's modules stay until the end, so the garbage collector need not look at them
    main(int(sys.argv[1]), int(sys.argv[2]))
