"""Sorts the tests into tiers.

``short`` is ``make test``, CI adds ``medium``, and ``make test-all`` adds ``slow``. A test is short unless it has
the marker of another tier, or its fixtures imply one:

- A test that needs a program other than PostgreSQL and RabbitMQ is slow. The marker ``medium`` overrides this.
- If a parameter repeats a test on a server, that case is medium on PostgreSQL and slow on any other server.
- In the conformance suite the broker is what is tested, so its cases are medium on both servers. Those of the basic
  promises, and those that catch a mutant, are short.
"""

from collections import Counter
from enum import IntEnum
from pathlib import Path

import pytest

from testbed.installed import NOT_INSTALLED
from tests import mutants
from tests.django_projects.collection import Check

TESTS = Path(__file__).resolve().parent
CONFORMANCE = "tests/brokers/conformance/"
BASIC_PROMISES = ("test_promises_publish.py", "test_promises_hold.py")
CATCH_MUTANTS = {mutant.caught_by for mutant in mutants.load()}


class Tier(IntEnum):
    short = 1
    medium = 2
    slow = 3


PROGRAM_FIXTURES = {
    "amqp_tools",
    "chromium_installed",
    "mariadb_installed",
    "nagios",
    "nginx_installed",
    "pgbouncer_installed",
    "prometheus_installed",
    "supervisor",
    "systemd",
}
PROGRAM_MARKERS = {"browser", "mariadb"}
"""The tests in Django projects do not have our fixtures, and name their programs with these markers."""
TIER_OF_A_REPEAT = {"postgres": Tier.medium, "rabbitmq": Tier.slow, "mariadb": Tier.slow}

TIERS = pytest.StashKey[dict[str, Tier]]()
"""The tier of each collected test by its id, including the tests that were deselected."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=[tier.name for tier in Tier], help="run only the tests of this tier")
    parser.addoption("--area", action="append", default=[], help="with --tier, also run all tests in tests/AREA")


def pytest_configure(config: pytest.Config) -> None:
    for area in config.getoption("area"):
        if not (TESTS / area).is_dir():
            folders = sorted(path.name for path in TESTS.iterdir() if any(path.glob("**/test_*.py")))
            raise pytest.UsageError(f"there is no folder tests/{area}; choose from {', '.join(folders)}")


def pytest_itemcollected(item: pytest.Item) -> None:
    item.config.stash.setdefault(TIERS, {})[item.nodeid] = _tier_of(item)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (name := config.getoption("tier")) is None:
        return
    areas = [TESTS / area for area in config.getoption("area")]
    selected, deselected = [], []
    for item in items:
        is_chosen = config.stash[TIERS][item.nodeid] is Tier[name] or any(map(item.path.is_relative_to, areas))
        if is_chosen:
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config):
    """Reports which tests were left out, and how to run them."""
    result = yield
    reasons = [str(report.longrepr[2]) for report in terminalreporter.stats.get("skipped", [])]
    skips_by_package = Counter(reason.partition(NOT_INSTALLED)[2] for reason in reasons if NOT_INSTALLED in reason)
    for package, count in sorted(skips_by_package.items()):
        terminalreporter.line(f"Skipped {count} tests because {package} is not installed.", yellow=True)
    if skips_by_package:
        terminalreporter.line("On Debian or Ubuntu, `sudo make test-deps` installs what is missing.", yellow=True)
    if other_skips := len(reasons) - skips_by_package.total():
        terminalreporter.line(f"Skipped {other_skips} tests that do not apply to their broker, Python or user.")
    if config.getoption("tier") == Tier.short.name:
        terminalreporter.line("Slower tests: `make test AREA=live` adds those of tests/live, `make test-all` all.")
    return result


def _tier_of(item: pytest.Item) -> Tier:
    markers = {marker.name for marker in item.iter_markers()}
    if "slow" in markers:
        tier = Tier.slow
    elif "medium" in markers:
        tier = Tier.medium
    elif PROGRAM_MARKERS & markers or PROGRAM_FIXTURES.intersection(getattr(item, "fixturenames", ())):
        tier = Tier.slow
    else:
        tier = Tier.short
    if item.nodeid.startswith(CONFORMANCE):
        catches_mutant = CATCH_MUTANTS & {item.nodeid, item.nodeid.partition("[")[0]}
        is_essential = item.path.name in BASIC_PROMISES or catches_mutant
        needs_server = markers & TIER_OF_A_REPEAT.keys()
        return max(tier, Tier.medium) if needs_server and not is_essential else tier
    return max([tier, *(TIER_OF_A_REPEAT.get(name, tier) for name in _markers_of_parameters(item))])


def _markers_of_parameters(item: pytest.Item) -> list[str]:
    if isinstance(item, Check):
        return [item.database] if len(item.test["databases"] or ()) > 1 else []
    return [marker.name for marker in item.callspec.marks] if hasattr(item, "callspec") else []
