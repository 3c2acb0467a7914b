"""The findings and problems that several brokers report in the same words."""

from postroom.base.finding import Finding
from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem, with_cause
from postroom.base.system.disks import Disk
from postroom.base.text.shell import shell_command


def risk(check: str, what: str, remedy: str) -> tuple[str, Finding]:
    """Returns an item of ``Broker.risks``. ``check`` is the id of its system check."""
    return check, Finding.warning("broker", what, remedy)


def low_disk(disk: Disk, user: str) -> Problem:
    """Returns the problem of a disk that is nearly full. ``user`` names what uses the disk, such as "PostgreSQL"."""
    level = Level.CRITICAL if disk.critical else Level.WARNING
    free = disk.describe().replace("only", "Only", 1)
    description = f"The disk that {user} uses is nearly full. {free}. Delete files, or enlarge the disk."
    remedy = shell_command(t"du -xh --max-depth=2 {disk.path}")
    return Problem(level, CheckState.DISK_FULL, f"disk {disk.host}:{disk.path}", description, remedy)


def no_writes(why: str, remedy: str = "postroom doctor") -> Problem:
    """Returns the problem of a broker that answers, but stores nothing."""
    description = with_cause("The broker refuses writes. Jobs cannot be enqueued.", why)
    return Problem(Level.CRITICAL, CheckState.NO_WRITES, "broker", description, remedy)
