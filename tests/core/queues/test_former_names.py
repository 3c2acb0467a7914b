"""``formerly``, and jobs that move into or out of a shared queue."""

import pytest

from postroom import Queue, Run, flow, job
from postroom.core.queues.registry import former_names
from postroom.errors import DeclarationError

pytestmark = pytest.mark.usefixtures("own_registry")


def test_a_job_or_a_flow_may_have_several_former_names():
    job("bill", formerly=["invoice", "partner/charge"])(lambda: None)

    @flow(formerly="month_end")
    def close(run: Run) -> None: ...

    assert former_names() == {"invoice": "bill", "partner/charge": "bill", "month_end": "close"}


def test_a_job_with_an_order_is_told_to_keep_its_name():
    with pytest.raises(DeclarationError, match=r'order_by.*@job\("invoice"\)'):
        job("bill", formerly="invoice", order_by="account")(lambda account: None)
    with pytest.raises(DeclarationError, match=r'order_by.*@job\("invoice"\)'):
        job("bill", formerly="invoice", queue=Queue("ledger", order_by="account"))(lambda account: None)


def test_a_flow_with_a_limit_is_told_to_keep_its_name():
    with pytest.raises(DeclarationError, match=r'limit.*@flow\("month_end"\)'):
        flow("close", formerly="month_end", limit=1)(lambda run: None)


@pytest.mark.parametrize("second", [{"name": "invoice"}, {"name": "charge", "formerly": "invoice"}])
def test_a_former_name_cannot_be_given_to_a_later_job(second):
    job("bill", formerly="invoice")(lambda: None)
    with pytest.raises(DeclarationError, match="'invoice' is claimed twice"):
        job(**second)(lambda: None)


def test_the_name_of_a_shared_queue_is_no_former_name():
    job("charge", queue="partner")(lambda: None)
    with pytest.raises(DeclarationError, match='write formerly="partner/JOB"'):
        job("bill", formerly="partner")(lambda: None)
