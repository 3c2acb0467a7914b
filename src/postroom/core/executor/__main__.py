"""``python -m postroom.core.executor SOCKET SCOREBOARD``: a consumer starts it, with two file descriptors."""

import gc
import sys

from .executor import main

if __name__ == "__main__":
    gc.freeze()  # Postroom's modules stay until the end, so the garbage collector need not look at them
    main(int(sys.argv[1]), int(sys.argv[2]))
