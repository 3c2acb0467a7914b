"""The short forms of the soaks on PostgreSQL."""

import pytest

from testbed.installed import require_program
from tests.soaks.short_forms import ON_POSTGRESQL, assert_soak_passes

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.usefixtures("postgres_installed")]


@pytest.mark.parametrize("case", ON_POSTGRESQL)
def test_the_short_form_holds(case):
    assert_soak_passes(case, "postgresql")


def test_activity_is_counted_in_the_brokers_database():
    assert_soak_passes("activity", "postgresql", database="postgres")


def test_the_rules_and_queries_find_their_metrics():
    require_program("prometheus", "prometheus")
    assert_soak_passes("deploy", "postgresql", row="monitoring")


def test_a_deploy_under_supervisord_holds_up_no_job():
    require_program("supervisord", "supervisor")
    assert_soak_passes("deploy", "postgresql", row="supervisord")


@pytest.mark.usefixtures("pgbouncer_installed")
def test_workers_harm_no_neighbour():
    assert_soak_passes("neighbours", row="three-pgbouncer")


def test_a_crash_and_timeouts_fail_no_job_that_shares_a_client():
    require_program("redis-server", "redis-server")
    assert_soak_passes("neighbours", row="clients")
