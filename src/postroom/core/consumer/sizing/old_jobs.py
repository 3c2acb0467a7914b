"""The memory of the jobs that still run in the executors of a stopped pool, as after a reload."""

from postroom.base.policy.budgets import Budget
from postroom.base.system import process_usage
from postroom.core.consumer.processes.executor_process import ExecutorProcess


class OldJobs:
    """Charges the jobs of stopped pools to the memory budget until they end, because they may allocate later.

    ``job_sizes`` has the bytes of one job of each queue that had such jobs, for as long as any of them runs."""

    def __init__(self, budget: Budget) -> None:
        self.job_sizes: dict[str, float] = {}
        self._budget = budget
        self._charged_memory = 0.0
        self._baselines: dict[ExecutorProcess, int] = {}

    def add(self, executor: ExecutorProcess, baseline: int, job_sizes: dict[str, float]) -> None:
        """Takes over the jobs of an executor, which would have ``baseline`` bytes without them."""
        self._baselines[executor] = baseline
        self.job_sizes |= job_sizes

    def measure(self) -> float:
        """Updates the charge, and returns the part of it that the jobs use already."""
        charged_memory = 0.0
        used_memory = 0.0
        for executor, baseline in list(self._baselines.items()):
            slots = executor.workload.slots
            expected_memory = sum(self.job_sizes.get(queue, 0.0) * jobs for queue, jobs in slots.items())
            if executor.status is not None or not expected_memory:
                del self._baselines[executor]
                continue
            size = process_usage.resident(executor.pid) or 0
            charged_memory += expected_memory
            used_memory += min(expected_memory, max(0, size - baseline))
        if not self._baselines:
            self.job_sizes.clear()
        self._budget.charge(charged_memory - self._charged_memory, is_long=True)
        self._charged_memory = charged_memory
        return used_memory
