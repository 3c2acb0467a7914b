"""The threads, async tasks, processes and cores that the queues of one adaptive pool share."""

from typing import Final

from postroom.base.policy import budgets
from postroom.base.policy.budgets import Budget
from postroom.base.policy.report import Bottleneck
from postroom.base.system import container

from .account import Charge
from .profile import QueueProfile
from .workload_class import WorkloadClass

MIN_CORES: Final = 0.1
"""Jobs that use less of a core are not charged for it."""


class PoolBudgets:
    """The budgets of one pool. ``Resources`` has those of the whole worker."""

    def __init__(self, cores: int) -> None:
        self._cores = cores
        self._most_threads = budgets.max_thread_limits(container.max_threads())
        self._thread_budget = Budget(Bottleneck.THREADS, self._most_threads)
        self._task_budget = Budget(Bottleneck.THREADS, budgets.TASKS)
        self._process_budget = Budget(Bottleneck.PROCESSES, budgets.process_limits(self._cores))
        self._core_budget = Budget(Bottleneck.CORES, budgets.core_limits(self._cores, 0), is_shareable=True)

    def charges(self, profile: QueueProfile) -> list[Charge]:
        """Returns what one slot of the queue costs."""
        cores = profile.measurements.child_cores
        if profile.workload_class >= WorkloadClass.ALONE:
            cores += profile.cpu
            charges = [Charge(self._process_budget, 1)]
        elif profile.is_async:
            charges = [Charge(self._task_budget, 1)]
        else:
            charges = [Charge(self._thread_budget, 1)]
        if cores >= MIN_CORES:
            charges.append(Charge(self._core_budget, cores))
        return charges

    def update_thread_limits(self, lag: float) -> None:
        threads = self._thread_budget
        threads.limits = budgets.thread_limits(
            self._most_threads, threads.limits, threads.used, threads.used_by_long, lag
        )

    def update_core_limits(self) -> None:
        self._core_budget.limits = budgets.core_limits(self._cores, self._core_budget.used_by_long)
