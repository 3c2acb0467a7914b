"""Flows of a few trivial steps, without any option. ``benchmarks.peers.dbos_short`` has the same."""

from postroom import Run, flow

SLEEP = 1.5


def add(number: int) -> int:
    return number + 1


@flow
def empty(run: Run, number: int) -> None:
    pass


@flow
def three_steps(run: Run, number: int) -> None:
    for _ in range(3):
        number = run.step(add, number)


@flow
def sleeping(run: Run, number: int) -> None:
    number = run.step(add, number)
    run.sleep(SLEEP)
    run.step(add, number)


@flow
def three_parallel(run: Run, number: int) -> None:
    run.each(add, [number, number + 1, number + 2])


FLOWS = {function.__name__: function for function in (empty, three_steps, sleeping, three_parallel)}
