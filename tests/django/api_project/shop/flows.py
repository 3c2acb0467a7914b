from postroom import Run, flow, write_output
from shop import work


@flow("flow.change_plan")
def change_plan(run: Run, customer_id: int, plan: work.Plan = work.Plan.FREE, notify: bool = True) -> None:
    run.step(work.change_plan, customer_id, plan, notify)


@flow("flow.export")
def export(run: Run, customer_id: int) -> str:
    name = run.step(work.export, customer_id)
    write_output(name)
    return run.step(sign, name)


@flow("flow.sign")
def sign(run: Run, name: str) -> str:
    """Runs as a child that has the customer's name, but not the id."""
    return name


@flow("flow.charge", backoff=0)
def charge(run: Run, customer_id: int, note: str) -> None:
    run.step(work.charge, customer_id, note)


@flow("flow.refund")
def refund(run: Run, customer_id: int) -> None:
    run.step(work.refund, customer_id)


@flow("flow.confirm")
def confirm(run: Run, customer_id: int) -> None:
    while not run.step(work.is_confirmed, customer_id):
        run.sleep(hours=1)
