"""Who looks at what: counted by the middleware, shown by the report of postroom.processors.activity."""

import csv
import io
import re
import time

import pytest
import time_machine
from django.contrib.auth.models import AnonymousUser
from django.http import HttpResponse
from django.utils import timezone

from postroom import queue_json_publish
from postroom.errors import NotPublished
from postroom.processors import publisher
from postroom.processors.activity.chart import TOP, _round_up, bar_chart
from postroom.processors.activity.keep import delete_old, forget
from postroom.processors.activity.models import ActiveUser, PageDay, Person, UserActivity, UserActivityInterval
from postroom.processors.activity.queues import Views, user_activity
from postroom.processors.activity.record import publish_views, record_view
from postroom.testing import faults
from teams.conversation import say
from teams.queues import Written, message_sender

CHANNEL = "/t/<team>/c/<channel>/"
DAY = 86400.0


@pytest.fixture(autouse=True)
def _nothing_counted_before(postroom):
    publish_views()
    postroom.drain()
    for model in (ActiveUser, PageDay, Person, UserActivity, UserActivityInterval):
        model.objects.all().delete()


@pytest.fixture
def staff(make_user, client):
    client.force_login(make_user("dana@example.com", is_staff=True))
    return client


def views(user: object, at: float, page: str = "/", count: int = 1) -> Views:
    return Views(str(user), page, "computer", count, at)


def spans() -> list[tuple[float, float]]:
    return list(UserActivityInterval.objects.order_by("start").values_list("start", "end"))


@pytest.mark.medium
@pytest.mark.parametrize("doing", ["reading", "writing"])
def test_an_hour_in_one_tab_is_an_active_hour(as_ada, ada, team, postroom, doing):
    general = team.channels.get()
    message = say(general, ada, "hello")
    start = time.time() - 3600
    for minute in range(0, 61, 5):
        with time_machine.travel(start + 60 * minute, tick=False):
            if doing == "reading":
                as_ada.post(f"/t/babbage/c/general/seen/{message.pk}/")
            else:
                queue_json_publish(message_sender, Written(general.pk, "hello"), headers={"live-user": str(ada.pk)})
                postroom.drain(message_sender)
    publish_views()
    postroom.drain()
    [(first, last)] = spans()
    assert last - first >= 3599


@pytest.mark.medium
def test_pages_are_counted_by_user_and_client(as_ada, ada, team, postroom):
    for _ in range(3):
        as_ada.get("/t/babbage/c/general/", headers={"User-Agent": "Mozilla/5.0 (Linux; Android 16) Mobile"})
    as_ada.get("/t/babbage/")  # a redirect
    as_ada.get("/nowhere/")
    as_ada.post("/t/babbage/c/general/", {"text": "hello"})
    publish_views()
    postroom.drain()
    assert list(UserActivity.objects.values_list("user", "page", "client", "count")) == [
        (str(ada.pk), CHANNEL, "phone", 3)
    ]


def test_visitors_count_for_pages_only_and_robots_not_at_all(client, postroom):
    client.get("/", headers={"User-Agent": "Mozilla/5.0 (X11; Linux x86_64) Firefox/150"})
    client.get("/", headers={"User-Agent": "Mozilla/5.0 (compatible; Googlebot/2.1)"})
    publish_views()
    postroom.drain()
    assert list(PageDay.objects.values_list("page", "views")) == [("/", 1)]
    assert not Person.objects.exists()


def test_an_unavailable_broker_neither_slows_nor_fails_a_page(client, postroom, monkeypatch):
    def refuse(*_: object, **__: object) -> None:
        raise NotPublished("the broker is unavailable")

    with monkeypatch.context() as patched:
        patched.setattr(publisher, "queue_json_publish", refuse)
        assert client.get("/").status_code == 200
        with pytest.raises(NotPublished):
            publish_views()
        assert client.get("/").status_code == 200
    publish_views()
    postroom.drain()
    assert PageDay.objects.get().views == 2


@pytest.mark.slow
def test_an_error_while_counting_is_logged_and_the_page_is_shown(client, monkeypatch, caplog):
    monkeypatch.setattr("postroom.processors.activity.middleware.record_view", lambda *_: 1 / 0)
    assert client.get("/").status_code == 200
    assert "a view of / was not counted" in caplog.text


def test_events_that_are_delivered_twice_are_counted_once(postroom):
    now = time.time()
    for number in range(30):
        queue_json_publish(user_activity, [views(1, now - number)])
    with faults(twice=0.5, crash_after_effect=0.5, seed=1) as dealt:
        postroom.drain()
    assert dealt.twice > 0
    assert dealt.crashed > 0
    assert UserActivity.objects.get().count == 30


def test_activity_within_15_minutes_extends_the_span(postroom):
    noon = time.time() - 2 * DAY
    for minute in (60, 0, 31, 14):  # 14 to 31 is a pause of 17
        queue_json_publish(user_activity, [views(1, noon + 60 * minute)])
        postroom.drain()
    assert spans() == [(noon, noon + 840), (noon + 1860, noon + 1860), (noon + 3600, noon + 3600)]
    queue_json_publish(user_activity, [views(1, noon + 60 * 20), views(1, noon + 60 * 46)])
    postroom.drain()
    assert spans() == [(noon, noon + 3600)]


def test_forget(ada, postroom):
    late = [views(ada.pk, time.time())]
    queue_json_publish(user_activity, [*late, views("other", time.time())])
    postroom.drain()
    forget(ada)
    queue_json_publish(user_activity, late)
    postroom.drain()
    for model in (ActiveUser, UserActivity, UserActivityInterval):
        assert set(model.objects.values_list("user", flat=True)) == {"other"}
    Person.objects.filter(user=ada.pk).update(forgotten=time.time() - 1)
    record_view("/", ada)
    publish_views()
    postroom.drain()
    assert UserActivity.objects.get(user=ada.pk).count == 1, "what happens afterwards is counted"


def test_what_is_old_is_deleted(postroom, settings):
    queue_json_publish(user_activity, [views(1, time.time() - 100 * DAY), views(2, time.time())])
    postroom.drain()
    assert Person.objects.count() == 2
    settings.ACTIVITY_KEPT = 30
    queue_json_publish(user_activity, [views(3, time.time() - 100 * DAY), views(2, time.time())])
    postroom.drain()
    delete_old()
    assert set(Person.objects.values_list("user", flat=True)) == {"2"}
    assert set(UserActivity.objects.values_list("user", flat=True)) == {"2"}
    assert PageDay.objects.count() == 1
    assert len(spans()) == 1


@pytest.fixture
def two_months(ada, make_user, postroom):
    """Ada came until today. Bob came on four days, and then no more."""
    bob, now = make_user("bob@example.com"), time.time()
    found = [views(ada.pk, now - day * DAY, CHANNEL, 2) for day in range(60)]
    found += [views(bob.pk, now - day * DAY, "/=sum/") for day in range(20, 24)]
    queue_json_publish(user_activity, found)
    postroom.drain()
    return bob


@pytest.mark.medium
def test_the_report(staff, two_months):
    page = staff.get("/activity/")
    people_this_month = 2 if timezone.localdate().day > 20 else 1
    assert [row[2] for row in page.context["figures"]] == [1, 1, people_this_month]
    assert [number for _, number in page.context["table"]][19:25] == [1, 2, 2, 2, 2, 1]
    assert [row[:2] for row in page.context["pages"]] == [(CHANNEL, 60), ("/=sum/", 4)]
    assert [(each.name, each.days) for each in page.context["last_seen"]] == [("Ada", 60), ("Bob", 4)]
    assert [each.name for each in page.context["gone"]] == ["Bob"]
    for by in ("week", "month", "nonsense"):
        assert sum(number for _, number in staff.get(f"/activity/?by={by}").context["table"]) > 2


def test_the_page_of_a_person(staff, ada, two_months):
    page = staff.get(f"/activity/people/{two_months.pk}/")
    assert len(page.context["chart"].bars) == 4
    assert page.context["pages"] == [("/=sum/", 4, 100.0)]
    assert staff.get("/activity/people/999/").status_code == 404


def rows(response: HttpResponse) -> list[list[str]]:
    return list(csv.reader(io.StringIO(b"".join(response).decode())))


@pytest.mark.medium
def test_csv(staff, two_months):
    two_months.name = "=1+1"
    two_months.save()
    people = rows(staff.get("/activity/people.csv"))
    assert people[0] == ["user", "name", "last seen", "active days"]
    assert [(row[1], row[3]) for row in people[1:]] == [("Ada", "60"), ("'=1+1", "4")]
    assert rows(staff.get("/activity/pages.csv"))[1:] == [[CHANNEL, "60"], ["/=sum/", "4"]]
    assert len(rows(staff.get("/activity/active-users.csv"))) == 1 + 30 + 26 + 12
    assert staff.get("/activity/nothing.csv").status_code == 404


@pytest.mark.parametrize("page", ["", "people.csv", "people/1/"])
def test_only_staff_sees_it_unless_a_function_decides(as_ada, client, settings, page):
    assert client.get(f"/activity/{page}").headers["Location"].startswith("/sign-in/?next=")
    refused = as_ada.get(f"/activity/{page}")
    assert refused.status_code == 403
    assert "Only the people who run this chat" in refused.text
    settings.ACTIVITY_VISIBLE_TO = "builtins.bool"
    settings.DASHBOARD_PAYLOADS_VISIBLE_TO = "operator.is_not"  # true of any user and queue
    assert as_ada.get(f"/activity/{page}").status_code in (200, 404)


@pytest.mark.medium
@pytest.mark.parametrize("user", [AnonymousUser(), "no number", "9" * 24])
def test_a_user_who_cannot_exist(user, staff, postroom):
    record_view("an app", user)
    publish_views()
    postroom.drain()
    page = staff.get("/activity/")
    assert ("an app", 1, 100.0) in page.context["pages"]
    assert [each.user for each in page.context["last_seen"]] == ([] if user == AnonymousUser() else [user])


@pytest.mark.medium
def test_an_empty_report(staff):
    assert "Nobody yet." in staff.get("/activity/").content.decode()


@pytest.mark.medium
def test_bars_stand_on_the_floor_and_fit():
    chart = bar_chart([("a", 0), ("b", 10), ("c", 20)], every=2)
    floor = chart.up[0].y
    assert all(abs(bar.y + bar.height - floor) < 0.2 for bar in chart.bars)
    assert chart.bars[2].y == TOP
    assert chart.bars[-1].x + chart.bars[-1].width <= chart.right
    assert [label.text for label in chart.across] == ["a", "c"]
    assert [label.text for label in chart.up] == ["0", "5", "10", "15", "20"]


@pytest.mark.parametrize(
    ("number", "top"), [(0, 4), (4, 4), (5, 8), (9, 20), (21, 40), (41, 80), (81, 200), (201, 400)]
)
def test_round_up(number, top):
    assert _round_up(number) == top


@pytest.mark.medium
def test_the_pages_about_the_site_link_to_each_other(staff):
    addresses = ["/queues/", "/errors/", "/slow-queries/", "/activity/"]
    for here in addresses[1:]:
        page = staff.get(here).content.decode()
        links = page[page.index('aria-label="Pages"') :].partition("</nav>")[0]
        assert re.findall(r'href="([^"]+)"( aria-current="true")?', links) == [
            (each, ' aria-current="true"' if each == here else "") for each in addresses
        ]
