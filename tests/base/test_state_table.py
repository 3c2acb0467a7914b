from urllib.parse import urlsplit

import pytest
from django.urls.resolvers import RoutePattern, URLResolver

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem
from postroom.base.state_table import QUEUE, STATES
from postroom.django.dashboard.urls import urlpatterns


@pytest.mark.parametrize("state", CheckState)
def test_every_state_has_a_row_whose_page_exists(state: CheckState) -> None:
    assert STATES[state].summary
    assert set(STATES[state].checks.split()) <= {"consumers", "queues", "worker"}
    page = STATES[state].page or QUEUE
    assert URLResolver(RoutePattern(""), urlpatterns).resolve(urlsplit(page.path("mail")).path)


@pytest.mark.parametrize(
    ("state", "queue", "path"),
    [
        (CheckState.NO_CONSUMERS, "mail", "consumers/"),
        (CheckState.DEAD_LETTERS, "a/b", "dead/?queue=a%2Fb"),
        (CheckState.FAILING, "a/b", "queue/a/b/"),
        (CheckState.FAILING, "", ""),
        (CheckState.SCHEDULE_LATE, "", "schedules/"),
    ],
)
def test_a_problem_links_to_the_page_of_its_state(state: CheckState, queue: str, path: str) -> None:
    assert Problem(Level.WARNING, state, "subject", "", queue=queue).path == path
