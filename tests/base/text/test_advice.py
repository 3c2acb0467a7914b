"""Messages recommend only the options that a queue's owner can set. ``check_advice.py`` follows them in each API."""

import ast
import re
from pathlib import Path

import pytest

import postroom
from postroom import BatchWorker, assign_queue, job
from postroom.base.bottlenecks import explain
from postroom.base.policy.report import Bottleneck
from postroom.base.text.advice import DeclaredBy, QueueTraits
from postroom.core.queues import registry
from postroom.core.queues.option_table import OPTIONS

SOURCE = Path(postroom.__file__).parent
ABOUT_RUNNING_QUEUES = (
    "base/bottlenecks.py",
    "core/consumer/**/*.py",
    "core/executor/**/*.py",
    "operate/health/**/*.py",
    "django/dashboard/*.py",
)
RECOMMENDATION = re.compile(
    rf"\b(set|raise|lower|give|add|declare|replace|fixed)\b[\w ]* \"?({'|'.join(OPTIONS)})(=|\":)", re.IGNORECASE
)


@pytest.mark.usefixtures("own_registry")
def test_advice_follows_the_declaration() -> None:
    job("own")(lambda: None)
    job("capped", max_concurrency=4, thread_safe=False)(lambda: None)
    job("member", queue="shared")(lambda: None)
    assign_queue("assigned")(lambda event: None)

    @assign_queue("batches")
    class Batches(BatchWorker[int]):
        def consume_batch(self, events: list[int]) -> None: ...

    def reason(queue: str, bottleneck: Bottleneck) -> str:
        return explain(bottleneck, registry.assignments()[queue].traits, slots=1)

    assert reason("own", Bottleneck.FAILURES).endswith("set limit= or rate= on the job")
    assert reason("capped", Bottleneck.SQLITE).endswith("replace max_concurrency= with processes= on the job")
    assert reason("shared", Bottleneck.FAILURES).endswith("set limit= or rate= on the Queue")
    assert reason("assigned", Bottleneck.DECLARED).endswith("assign_queue, unless its events must run in order")
    assert "concurrency" not in reason("batches", Bottleneck.DECLARED)


def test_users_of_celery_are_told_to_raise_their_own_flag() -> None:
    assert explain(Bottleneck.POOL, QueueTraits(DeclaredBy.CELERY), slots=2).endswith("fills the pool: raise -c")


@pytest.mark.medium
def test_only_one_module_recommends_options_for_a_running_queue() -> None:
    recommendations = []
    for file in (file for pattern in ABOUT_RUNNING_QUEUES for file in SOURCE.glob(pattern)):
        nodes = list(ast.walk(ast.parse(file.read_text("utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        recommendations += [f"{file.name}: {text}" for text in texts if RECOMMENDATION.search(text)]
    assert recommendations == []
