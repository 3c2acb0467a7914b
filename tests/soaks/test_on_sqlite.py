"""The short forms of the soaks that need no server."""

import pytest

from soaks.__main__ import SOAKS
from tests.soaks import short_forms


@pytest.mark.slow
@pytest.mark.parametrize("case", short_forms.ON_SQLITE)
def test_the_short_form_holds(case):
    short_forms.assert_soak_passes(case, "sqlite")


@pytest.mark.slow
def test_jobs_with_scattered_durations_all_succeed():
    short_forms.assert_soak_passes("neighbours", row="scatter")


def test_no_soak_is_forgotten():
    listed = {
        *short_forms.ON_SQLITE,
        *short_forms.OF_PROCESSORS,
        *short_forms.ON_POSTGRESQL,
        *short_forms.ON_RABBITMQ,
        *short_forms.ON_A_SHARED_NODE,
        *short_forms.WITH_THEIR_OWN_TESTS,
        *short_forms.ONLY_BY_HAND,
    }
    assert listed == set(SOAKS)
