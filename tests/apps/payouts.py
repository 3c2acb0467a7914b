"""Jobs on which an operator uses the dashboard's forms."""

from datetime import datetime

from postroom import Bury, Run, cron, flow, job


@job(keep_details=True)
def pay(amount: int, due: datetime | None = None):
    if amount < 0:
        raise Bury("the amount is negative")


@job(every=cron("0 7 1 7 *"))
def send_invoices():
    pass


@job(limit=2, limit_by="tenant", total_limit=10)
def remind(tenant: str = "acme"):
    pass


@flow("approve")
def approve(run: Run, order: int):
    run.wait_for("decision")
