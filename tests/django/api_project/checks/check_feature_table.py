"""Crosses each feature with each API, through the dashboard, the commands and the pytest plugin.

A test belongs to a row of ``TABLE``. With ``@cells`` it runs for each API in which the feature works. With
``@refusing_cells`` it runs for the others, and shows that Postroom does not pretend to have the feature there.
"""

import json
import warnings
from datetime import UTC, datetime, timedelta

import pytest
import time_machine
from checks.apis import APIS
from checks.running_shop import NOTE, Form, command, customer_ids, dashboard, database, finished, search
from django.utils import timezone, translation
from shop.work import calls_for, locales, name_of

from testbed.waiting import eventually

__all__ = ["dashboard", "database", "finished"]


WORKS = "works"
NO_FORM = "Only Celery can build a message of Celery, so the dashboard has no form for its tasks."
NO_REPETITION = "Running again is the form, filled in. Celery's tasks have no form."

# fmt: off
COLUMNS =           ("job", "flow", "django", "django_own_queue", "celery")
TABLE = {
    "form":         (WORKS, WORKS,  WORKS,    WORKS,              NO_FORM),
    "run again":    (WORKS, WORKS,  WORKS,    WORKS,              NO_REPETITION),
    "details":      (WORKS, WORKS,  WORKS,    WORKS,              WORKS),
    "erase":        (WORKS, WORKS,  WORKS,    WORKS,              WORKS),
    "time filters": (WORKS, WORKS,  WORKS,    WORKS,              WORKS),
    "advance":      (WORKS, WORKS,  WORKS,    WORKS,              WORKS),
    "locale":       (WORKS, WORKS,  WORKS,    WORKS,              WORKS),
}
# fmt: on

tested_cells = set()


def cells(feature):
    return _for_apis(feature, [api for api, cell in zip(COLUMNS, TABLE[feature], strict=True) if cell == WORKS])


def refusing_cells(feature):
    return _for_apis(feature, [api for api, cell in zip(COLUMNS, TABLE[feature], strict=True) if cell != WORKS])


def _for_apis(feature, names):
    assert names, f"no API has such a cell for {feature}"
    tested_cells.update((feature, name) for name in names)
    return pytest.mark.parametrize("api", [APIS[name] for name in names], ids=names)


def test_each_feature_has_a_tested_cell_for_each_api():
    assert tested_cells == {(feature, api) for feature in TABLE for api in APIS}


@pytest.fixture
def customer_id():
    return next(customer_ids)


@pytest.fixture(scope="class")
def level():
    """Returns the worker's ``keep_details``. This is the level that the manual recommends."""
    return "failures"


class TestForm:
    @cells("form")
    def test_the_function_gets_the_values_and_the_defaults(self, api, postroom, dashboard, customer_id):
        assert api.form_url("export").partition("?")[0] in dashboard.get(f"/queues/queue/{api.queue('export')}/").text
        url = api.form_url("change_plan")
        assert Form(dashboard, url).submit(customer_id=customer_id).status_code == 302
        postroom.drain()
        assert Form(dashboard, url).submit(customer_id=customer_id, plan="paid", notify="false").status_code == 302
        postroom.drain()
        assert calls_for(customer_id) == [["free", True], ["paid", False]]

    @cells("form")
    def test_a_boolean_and_an_enum_are_chosen(self, api, postroom, dashboard):
        choices = Form(dashboard, api.form_url("change_plan")).choices
        assert {"true", "false"} <= set(choices["notify"])
        assert {"free", "paid"} <= set(choices["plan"])

    @cells("form")
    @pytest.mark.parametrize(("field", "text"), [("customer_id", "seven"), ("plan", "gold"), ("notify", "never")])
    def test_a_value_that_contradicts_its_annotation_is_refused(self, api, field, text, postroom, dashboard):
        page = Form(dashboard, api.form_url("change_plan")).submit(**{"customer_id": 7, field: text})
        assert page.status_code == 400
        assert field in page.context["problem"]
        assert postroom.drain().done == 0

    @refusing_cells("form")
    def test_no_form_is_offered(self, api, postroom, dashboard, customer_id):
        api.enqueue("export", customer_id)
        page = dashboard.get(f"/queues/queue/{api.queue('export')}/")
        assert page.status_code == 200
        assert "/queues/enqueue/" not in page.text
        assert dashboard.get(api.form_url("export")).status_code == 404


@cells("locale")
def test_a_call_keeps_the_language_and_the_time_zone_of_its_enqueue(api, postroom, customer_id):
    locales.clear()
    with translation.override("de"), timezone.override("Europe/Berlin"):
        api.enqueue("confirm", customer_id)
    postroom.advance(timedelta(hours=2))
    assert locales == ["de Europe/Berlin"] * 2


class TestAdvance:
    START = datetime(2031, 3, 1, tzinfo=UTC)

    @pytest.fixture
    def clock(self, postroom):
        with time_machine.travel(self.START, tick=False) as clock:
            yield clock

    def assert_next_call_is_after(self, hours, postroom, customer_id):
        count = len(calls_for(customer_id))
        postroom.advance(timedelta(hours=hours, minutes=-1))
        assert len(calls_for(customer_id)) == count
        postroom.advance(timedelta(minutes=2))
        assert len(calls_for(customer_id)) == count + 1

    @cells("advance")
    def test_a_delayed_call_runs_when_it_is_due(self, api, postroom, customer_id):
        api.enqueue_after(timedelta(hours=24), "export", customer_id)
        self.assert_next_call_is_after(24, postroom, customer_id)

    @cells("advance")
    def test_a_call_that_waits_continues_when_it_is_due(self, api, postroom, customer_id):
        api.enqueue("confirm", customer_id)
        postroom.advance(0)
        assert calls_for(customer_id) == [[]]
        self.assert_next_call_is_after(1, postroom, customer_id)

    @cells("advance")
    def test_a_fixed_time_holds_if_the_test_has_moved_its_clock(self, api, postroom, clock, customer_id):
        postroom.advance(timedelta(hours=10))
        clock.shift(timedelta(hours=10))
        with warnings.catch_warnings(action="error"):
            api.enqueue_at(self.START + timedelta(hours=21), "export", customer_id)
        self.assert_next_call_is_after(11, postroom, customer_id)

    @cells("advance")
    def test_a_fixed_time_warns_if_the_test_has_not_moved_its_clock(self, api, postroom, clock, customer_id):
        postroom.advance(timedelta(hours=10))
        with pytest.warns(Warning, match="advance"):
            api.enqueue_at(self.START + timedelta(hours=21), "export", customer_id)


def shown(call, dashboard):
    """Returns what the command and what the dashboard show of a call."""
    return [command("job", call.queue, call.id).output, dashboard.get(call.page_url).text]


def ids_found(*words):
    return {hit["id"] for hit in search(*words)}


def assert_details(api, finished, dashboard, *, of_ids, of_failures, of_successes):
    """Asserts which details the history has kept. The first attempt of ``charge`` has failed."""
    export, charge = finished.take(api, "export"), finished.take(api, "charge")
    assert (export.id in ids_found(str(export.customer_id))) == of_ids
    for text in shown(export, dashboard):
        assert "succeeded" in text
        assert (f"exported {name_of(export.customer_id)}" in text) == of_successes
    for text in shown(charge, dashboard):
        assert "the bank does not answer" in text
        assert (f"charging {name_of(charge.customer_id)}" in text) == of_failures
        assert (NOTE in text) == of_failures


@pytest.mark.medium
class TestWithAWorker:
    """These tests share one worker."""

    @cells("run again")
    @pytest.mark.parametrize("by_keyword", [False, True], ids=["positional", "keyword"])
    def test_a_call_with_only_ids_runs_again(self, api, by_keyword, finished, dashboard):
        call = finished.take(api, "export", by_keyword=by_keyword)
        assert call.again_url in dashboard.get(call.page_url).text
        assert Form(dashboard, call.again_url).submit().status_code == 302
        assert command("publish", call.queue, "--again", call.id).status == 0
        eventually(lambda: calls_for(call.customer_id) == [[], [], []])

    @cells("run again")
    def test_a_call_that_has_failed_once_runs_again_with_an_edit(self, api, finished, dashboard):
        call = finished.take(api, "charge")
        form = Form(dashboard, call.again_url)
        assert form.values["argument-note"] == NOTE
        assert form.submit(note="Corrected").status_code == 302
        eventually(lambda: calls_for(call.customer_id) == [[NOTE], [NOTE], ["Corrected"]])

    @refusing_cells("run again")
    def test_running_again_is_refused(self, api, finished, dashboard):
        call = finished.take(api, "charge")
        page = dashboard.get(call.page_url)
        assert NOTE in page.text
        assert "?again=" not in page.text
        answer = command("publish", call.queue, "--again", call.id)
        assert answer.status != 0
        assert "cannot be run again" in answer.errors

    @cells("details")
    def test_ids_and_the_details_of_failures_are_kept(self, api, finished, dashboard):
        assert_details(api, finished, dashboard, of_ids=True, of_failures=True, of_successes=False)

    @cells("erase")
    @pytest.mark.parametrize("by_keyword", [False, True], ids=["positional", "keyword"])
    def test_erasing_removes_the_result_the_output_and_the_children(self, api, by_keyword, finished, dashboard):
        call, other_call = finished.take(api, "export", by_keyword=by_keyword), finished.take(api, "export")
        name = name_of(call.customer_id)
        assert api.stored_result("export", call.id) == name
        children = json.loads(command("job", call.queue, call.id, "--json").output)["children"]
        if api is APIS["flow"]:
            (child,) = children
            assert name in command("job", child["queue"], child["id"]).output
        answer = command("erase", f"customer_id={call.customer_id}", "--yes")
        assert answer.status == 0, answer
        assert api.stored_result("export", call.id) is None
        for text in shown(call, dashboard):
            assert name not in text
        for child in children:
            assert name not in command("job", child["queue"], child["id"]).output
        assert ids_found(str(call.customer_id)) == set()
        assert api.stored_result("export", other_call.id) == name_of(other_call.customer_id)

    @cells("erase")
    @pytest.mark.parametrize("function", ["charge", "refund"], ids=["log", "dead letter"])
    def test_erasing_removes_what_a_failure_has_left(self, api, function, finished, dashboard):
        call = finished.take(api, function)
        name = name_of(call.customer_id)
        assert all(name in text for text in shown(call, dashboard))
        answer = command("erase", f"customer_id={call.customer_id}", "--yes")
        assert answer.status == 0, answer
        for text in shown(call, dashboard):
            assert name not in text
            assert NOTE not in text

    @cells("time filters")
    @pytest.mark.parametrize("state", ["succeeded", "dead", "scheduled"])
    def test_a_range_of_time_selects_a_call(self, api, state, finished, dashboard, customer_id):
        if state == "scheduled":
            api.enqueue_after(timedelta(days=1), "export", customer_id)
        else:
            customer_id = finished.take(api, "export" if state == "succeeded" else "refund").customer_id
        query = (str(customer_id), "--state", state)
        eventually(lambda: ids_found(*query))  # A task of Django passes through the outbox, which is not searched.
        (job_id,) = ids_found(*query)

        def finds(bound, time):
            page = dashboard.get("/queues/search/", {"q": customer_id, "state": state, bound: time})
            assert page.status_code == 200
            is_found = job_id in ids_found(*query, f"--{bound}", time)
            assert (job_id in page.text) == is_found
            return is_found

        for earlier_time in ("2H", "2020-01-02 9:00"):
            assert finds("since", earlier_time)
            assert not finds("until", earlier_time)
        assert finds("until", "2100-01-01")
        assert not finds("since", "2100-01-01")
        # The time "now" is a whole second, which may have begun before the call's time.
        eventually(lambda: job_id in ids_found(*query, "--until", "now"))


@pytest.mark.slow
@pytest.mark.parametrize("level", ["nothing", "ids", "all"], scope="class")
class TestOtherLevelsOfDetails:
    """Each level needs a worker of its own."""

    @cells("details")
    def test_the_level_decides_what_is_kept(self, api, level, finished, dashboard):
        keeps_ids = level != "nothing"
        keeps_all = level == "all"
        assert_details(api, finished, dashboard, of_ids=keeps_ids, of_failures=keeps_all, of_successes=keeps_all)
