"""Jobs that take ``**kwargs``."""

from datetime import date
from typing import Required, TypedDict, Unpack

import pydantic
import pytest

from postroom import find_jobs, flow, job, queue_json_publish
from postroom.errors import DeclarationError, WrongPayload

pytestmark = pytest.mark.usefixtures("own_registry")

DAY = date(2027, 3, 1)


class Plan(pydantic.BaseModel):
    seats: int


class Period(TypedDict, total=False):
    start: Required[date]
    end: date


@pytest.mark.parametrize("queue", [None, "billing"])
@pytest.mark.parametrize("value", [7, DAY, Plan(seats=2)], ids=["int", "date", "model"])
def test_keywords_arrive_with_their_type(postroom, queue, value):
    calls = []

    @job(queue=queue)
    def grant(customer: int, note: str = "", **scope: type(value)) -> None:
        calls.append((customer, scope))

    keywords = {"order": value, "scope": value, "no identifier": value}
    grant.enqueue(1, **keywords)
    grant.enqueue_many([{"customer": 2, **keywords}, (3,)])
    queue_json_publish("grant", {"customer": 4, **keywords})
    flow("sell")(lambda run: run.step(grant, 5, **keywords)).enqueue()
    postroom.drain()
    assert dict(calls) == {1: keywords, 2: keywords, 3: {}, 4: keywords, 5: keywords}


@pytest.mark.parametrize(
    ("args", "keywords", "reason"),
    [
        ((1,), {"order": "x"}, "order"),
        ((), {"order": 1}, "missing"),
        ((1, 2), {}, "too many"),
        ((1,), {"customer": 1}, "multiple"),
    ],
)
def test_a_wrong_call_is_refused(postroom, args, keywords, reason):
    @job
    def grant(customer: int, **scope: int) -> None: ...

    with pytest.raises(WrongPayload, match=reason):
        grant.enqueue(*args, **keywords)


def test_a_type_that_is_not_json_is_refused():
    def grant(**scope: Exception) -> None: ...

    with pytest.raises(DeclarationError, match="must be JSON"):
        job(grant)


def test_an_unpacked_typed_dict_gives_each_keyword_its_type(postroom):
    @job(keep_results=60)
    def report(**period: Unpack[Period]) -> bool:
        return period == {"start": DAY}

    assert report.result(report.enqueue(start=DAY)) is True
    with pytest.raises(WrongPayload, match="start"):
        report.enqueue(end=DAY)


def test_an_unpacked_typed_dict_with_an_unreadable_type_is_refused(postroom):
    class Filters(TypedDict):
        owner: "Customer"  # noqa: F821, UP037

    def search(**filters: Unpack[Filters]) -> None: ...

    with pytest.raises(DeclarationError, match=r"search cannot be read.*Customer.*TYPE_CHECKING"):
        job(search).enqueue()


def test_a_schedule_passes_no_keywords(postroom):
    calls = []
    sweep = job("sweep", every="1h")(lambda **options: calls.append(options))
    queue_json_publish("sweep", {"due": "2027-03-01T07:00:00Z"})
    sweep.enqueue(due="today")
    postroom.drain()
    assert calls == [{}, {"due": "today"}]


def test_a_job_is_found_by_a_keyword(postroom):
    grant = job("grant")(lambda customer, **scope: None)
    wanted = grant.enqueue(1, order=7)
    grant.enqueue(1, order=8)
    assert [found.id for found in find_jobs(grant, arguments={"order": 7})] == [wanted]
