"""Many kinds of jobs for the tests of ``postroom worker`` on the simulated machine. The arguments of a call say what
it does."""

import time

from postroom import job
from postroom.core.runtime.statements import StatementScope
from testbed.simulator.kernel import current

from .sized import noted

with_model = set()  # the processes that have loaded it


def declare(name: str, **options: object) -> None:
    @job(name, **options)
    def work(waits: float = 0.0, computes: float = 0.0, memory: int = 0, model: int = 0) -> None:
        if (scope := StatementScope.current()) is not None:  # as if it had used the database
            scope.has_used_database = True
        process = current().process
        if model and process not in with_model:
            with_model.add(process)
            process.memory += model
        process.memory += memory
        with noted():
            current().compute(computes)
            time.sleep(waits)
        process.memory -= memory


for number in range(30):
    declare(f"kind{number}")
declare("unsafe_kind", thread_safe=False)
declare("dedicated_kind", dedicated=True)
