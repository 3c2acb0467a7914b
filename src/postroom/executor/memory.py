"""How much memory this process has used."""

import resource
from pathlib import Path


def peak() -> int:
    """Returns the peak resident memory of this process, in bytes."""
    try:
        # getrusage would also count the time before exec, when this process was a copy of its parent.
        with Path("/proc/self/status").open("rb") as status:
            return next(1024 * int(line.split()[1]) for line in status if line.startswith(b"VmHWM:"))
    except (OSError, StopIteration):  # macOS has no /proc, and counts from exec, in bytes
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
