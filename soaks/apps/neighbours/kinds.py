"""The 200 kinds of jobs. ``jobs.py`` says what each sort of work does."""

from msgspec import Struct

KINDS_BY_WORK = {
    "wait": 140,
    "compute": 20,
    "wait_for_child": 16,
    "compute_in_child": 4,
    "hold_transaction": 4,
    "call_hanging": 4,
    "call_slow": 6,
    "call_refusing": 6,
}


class Kind(Struct, frozen=True):
    """One job, which has its own queue. ``number`` tells it from the others that do the same work."""

    work: str
    number: int

    @property
    def name(self) -> str:
        return f"{self.work}_{self.number}"

    @property
    def uses_database(self) -> bool:
        return self.work == "hold_transaction" or self.number % 2 == 0

    @property
    def hangs(self) -> bool:
        return self.work == "call_hanging"

    @property
    def may_fail(self) -> bool:
        return self.work in ("call_hanging", "call_refusing")

    @property
    def saturates_cores(self) -> bool:
        """Whether only the machine's cores limit how many of its jobs end in a second."""
        return self.work.startswith("compute") or (self.work.startswith("wait") and not self.uses_database)

    @property
    def backlog(self) -> int:
        """How many calls are kept waiting. Those of a partner are enough to fill every thread of three workers."""
        return 400 if self.work.startswith("call_") else 100


KINDS = [Kind(work, number) for work, count in KINDS_BY_WORK.items() for number in range(count)]
