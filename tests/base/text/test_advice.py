"""Messages recommend only the options that a queue's owner can set."""

import re

import pytest

from postroom import BatchWorker, assign_queue, job
from postroom.base.bottlenecks import explain
from postroom.base.policy.report import Bottleneck
from postroom.base.text.advice import OWN_EXECUTOR, OWN_PROCESS, DeclaredBy, advise
from postroom.core.queues import registry


@pytest.mark.usefixtures("own_registry")
def test_advice_follows_the_declaration() -> None:
    job("own")(lambda: None)
    job("member", queue="shared")(lambda: None)
    assign_queue("assigned")(lambda event: None)

    @assign_queue("batches")
    class Batches(BatchWorker[int]):
        def consume_batch(self, events: list[int]) -> None: ...

    def reason(queue: str, bottleneck: Bottleneck) -> str:
        return explain(bottleneck, registry.assignments()[queue].declared_by, slots=1)

    assert reason("own", Bottleneck.FAILURES).endswith("set limit= or rate=")
    assert reason("shared", Bottleneck.FAILURES).endswith("set limit= or rate= on the Queue")
    assert reason("assigned", Bottleneck.DECLARED).endswith("concurrency= or processes= in assign_queue")
    assert "concurrency" not in reason("batches", Bottleneck.DECLARED)


@pytest.mark.parametrize("kind", [DeclaredBy.CELERY, DeclaredBy.POSTROOM])
def test_no_option_is_recommended_for_a_queue_without_options(kind: DeclaredBy) -> None:
    assert not re.search(r"\w=", explain(Bottleneck.DECLARED, kind, slots=1))
    assert advise(OWN_EXECUTOR, [kind]) == advise(OWN_PROCESS, [kind]) == ""
