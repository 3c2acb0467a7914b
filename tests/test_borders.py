"""The borders between the packages: what ``extend`` offers, and that ``make check`` sees a breach."""

import ast
import re
from copy import copy

import pytest

import postroom
from postroom import extend
from tests.borders import Source, violations

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def source():
    return Source()


@pytest.fixture(scope="module")
def declared(source):
    """The module of each name in ``extend``."""
    return {name: origin for origin, name in source.imports("postroom.extend")}


def test_each_name_of_extend_is_used_and_described(source, declared):
    private = set(declared) - set(postroom.__all__)
    used = {name for module in source.trees for origin, name in source.imports(module) if origin == "postroom.extend"}
    assert used == set(declared)
    assert private <= set(re.findall(r"``(\w+)``", extend.__doc__))


@pytest.mark.parametrize(
    ("module", "code", "complaint"),
    [
        ("core.queues.discovery", "import_module('postroom.celery.application')", "is not below it"),
        ("operate.events.erase", "sys.modules['postroom.processors']", "is not below it"),
        ("flask", "import_module(f'postroom.django.{name}')", "is not below it"),
        ("celery.worker", "import_module('postroom.core.consumer.recording.log')", "use postroom.extend"),
        ("live.hub", "PATH = 'postroom.brokers.memory:MemoryBroker'", "use postroom.extend"),
        ("processors.rows", "from postroom.base.text.matching import Value", "only public names"),
        ("processors.rows", "from postroom.extend import Extension", "only public names"),
        ("processors.rows", "from postroom.live import page\npage.rights", "only public names"),
        ("processors.rows", "from postroom.live import page\npage.token", None),
        ("celery.backend", "READ = f'SELECT body FROM results WHERE {KEY}'", "use a store"),
        ("operate.events.flows", "stored.table(statement, values, False)", "use a store"),
        ("extensions.flows.store", "table.change_and_check(insert, check)", "use a store"),
        ("extensions.results.cleanup", "table('DELETE FROM results', (), True)", None),
        ("cli.event", "queue.endswith('.steps')", "use role_of"),
        ("operate.events.erase", "f'{queue}.signals' in names", "use role_of"),
        ("core.consumer.pool.rebalancer", "queue.timing.mean = 1.0", "call a method"),
        ("core.consumer.pool.executor_pool", "executor.workload.finished_counts[name] += 1", "call a method"),
        ("core.consumer.inline", "queue.suspects.groups.popleft()", "call a method"),
        ("core.consumer.recoveries.orphans", "del queue.recovery.undecided[event]", "call a method"),
        ("core.consumer.pool.rebalancer", "self._full_since[queue] = now", None),
        ("extensions.once", "apps.is_installed('postroom.django')", None),
        ("cli.main", "import_module('postroom.core.consumer')", None),
    ],
)
def test_a_breach_is_found(source, module, code, complaint):
    changed = copy(source)
    changed.trees = dict.fromkeys(source.trees, ast.parse("")) | {f"postroom.{module}": ast.parse(code)}
    assert [complaint in each for each in violations(changed)] == ([True] if complaint else [])
