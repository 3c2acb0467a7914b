"""The form that enqueues a job: its permissions, its fields, and what it refuses."""

import json
import random
import re
import time
from datetime import date, datetime
from datetime import time as time_of_day
from decimal import Decimal
from html import unescape
from typing import Annotated, Any
from uuid import UUID

import httpx
import msgspec
import pydantic
import pytest
from checks.clients import dashboard_site, get_html, root, staff
from django.core.management import CommandError, call_command

from postroom import Bury, Run, Secret, flow, job
from postroom.base.settings import HistoryOptions
from postroom.base.wire import headers as h
from postroom.base.wire.message import new_id
from postroom.brokers.segments import GapRow
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import HistoryStore, store_of
from postroom.core.runtime.runtime import broker, current, swap
from postroom.errors import NotPublished
from postroom.mount import mount_dashboard

__all__ = ["dashboard_site", "root", "staff"]

FORM = "/queues/enqueue/greet/"
EVERYBODY = "checks.check_enqueue.everybody"
NOBODY = "checks.check_enqueue.nobody"


def everybody(user, queue):
    return True


def nobody(user, queue):
    return False


@pytest.fixture(autouse=True)
def greet(postroom):
    """Declares a job that the project's other tests do not see."""
    current().registry.import_handlers()
    previous = swap(current().copy())

    @job("greet")
    def greet(name: str, title: str | None = "Dr", extra: Any = 0):
        raise Bury("nobody is there")

    yield greet
    swap(previous)


@pytest.fixture(autouse=True)
def _history(greet, monkeypatch, tmp_path):
    """Gives the broker in memory a history that can keep arguments."""
    store = HistoryStore(broker(), HistoryOptions(f"sqlite:///{tmp_path}/history.db"))
    monkeypatch.setattr("postroom.core.history.store._cached_store", lambda *_: store)


def read_form(client, path, **arguments):
    """Returns what a browser would post after typing these arguments."""
    html = get_html(client, path)
    fields = re.findall(r'name="(argument-\w+)"[^>]*>\n([^<]*)</textarea>', html)
    for name, options in re.findall(r'<select [^>]*name="(argument-\w+)"(.*?)</select>', html, re.DOTALL):
        fields += [(name, value) for value in re.findall(r'value="([^"]*)" selected', options)]
    fields += re.findall(r'name="(csrfmiddlewaretoken)" value="(.*?)"', html)
    typed = {f"argument-{name}": text for name, text in arguments.items()}
    return {name: unescape(text) for name, text in fields} | typed


def submit(client, path, **arguments):
    return client.post(path, read_form(client, path, **arguments))


def finished(queue, payload, name="", headers=None, ending=""):
    """Records a successful job, and returns the address at which it is run again."""
    attempt = RecordedAttempt(queue, new_id(), time.time(), 0.1, "consumed", published=time.time(), name=name)
    attempt.ending = ending
    attempt.payload = json.dumps(payload).encode()
    attempt.headers = {h.CALL: True} if headers is None else headers
    store = store_of(broker())
    store.append(store.pack([attempt]), [GapRow(new_id(), attempt.ended, attempt.ended, "", "")])
    return f"/queues/enqueue/{queue}/?again={attempt.id}"


@pytest.mark.parametrize(
    ("changed_by", "enqueued_by", "admitted"),
    [
        (None, None, "root"),
        (EVERYBODY, None, "root"),
        (NOBODY, None, ""),
        (None, NOBODY, ""),
        (NOBODY, EVERYBODY, "root staff"),
    ],
)
def test_enqueueing_is_a_permission_of_its_own(postroom, settings, root, staff, changed_by, enqueued_by, admitted):
    settings.DASHBOARD_CHANGED_BY = changed_by
    settings.DASHBOARD_ENQUEUED_BY = enqueued_by
    for name, client in [("root", root), ("staff", staff)]:
        assert (FORM in get_html(client, "/queues/queue/greet/")) == (name in admitted)
        statuses = client.get(FORM).status_code, client.post(FORM, {"argument-name": name}).status_code
        assert statuses == ((200, 302) if name in admitted else (403, 403))
    assert postroom.published("greet") == [{"name": name} for name in admitted.split()]


@pytest.mark.parametrize(
    ("user", "rules", "status"),
    [
        ({"is_superuser": True}, {}, 200),
        ({"is_superuser": True}, {"changed_by": nobody}, 403),
        ({"is_staff": True}, {"changed_by": everybody}, 403),
        ({"is_staff": True}, {"enqueued_by": everybody}, 200),
    ],
)
def test_a_mounted_dashboard_has_the_same_permission(user, rules, status):
    app = mount_dashboard(lambda environ, start_response: [], "/queues", user=lambda _: user, **rules)
    with httpx.Client(transport=httpx.WSGITransport(app), base_url="http://testserver") as client:
        assert client.get(FORM).status_code == status


def test_hidden_arguments_are_repeated_but_neither_shown_nor_edited(postroom, settings, staff):
    settings.DASHBOARD_ENQUEUED_BY = EVERYBODY
    path = finished("greet", {"name": "Lovelace"}, headers={"tenant": "acme-ltd"})
    assert not re.search("Lovelace|acme-ltd", get_html(staff, path))
    submit(staff, path, name="Hopper")
    assert postroom.published("greet") == [{"name": "Lovelace"}]


def test_a_form_that_is_submitted_twice_enqueues_one_job(postroom, root):
    form = read_form(root, FORM, name="4711")
    assert root.post(FORM, form).url == root.post(FORM, form).url
    assert postroom.published("greet") == [{"name": "4711"}]
    submit(root, FORM, name="4711")
    assert len(postroom.published("greet")) == 2


def test_a_form_can_be_submitted_again_after_an_outage(postroom, root, monkeypatch):
    def refuse(*_):
        raise NotPublished("the broker is down", [])

    form = read_form(root, FORM, name="Lovelace")
    with monkeypatch.context() as patch:
        patch.setattr(type(broker()), "publish", refuse)
        response = root.post(FORM, form)
    assert response.status_code == 503
    assert b"Lovelace" in response.content
    root.post(FORM, form)
    assert postroom.published("greet") == [{"name": "Lovelace"}]


def test_an_unedited_form_repeats_any_arguments(postroom, root):
    choose = random.Random(1).choice
    texts = ["", " ", "7", "null", '"a"', "[", "{}", " a ", "a\r\nb", "\0", "\u2028é\U000e0001", "&amp;</textarea>"]
    for text in texts:
        payload = {"name": text, "title": choose([None, text]), "extra": choose([text, [text, 0.1, 2**60, None]])}
        submit(root, finished("greet", payload))
        assert postroom.published("greet")[-1] == payload


@pytest.mark.parametrize(
    ("arguments", "problem"), [({}, "name is missing"), ({"name": "a", "extra": "[1"}, "extra is not JSON")]
)
def test_wrong_arguments_are_refused(postroom, root, arguments, problem):
    response = submit(root, FORM, **arguments)
    assert response.status_code == 400
    assert problem in response.content.decode()
    assert not postroom.published("greet")


def test_only_a_finished_job_without_secrets_is_run_again(postroom, root, greet):
    dead = greet.enqueue("a")
    postroom.drain(raises=False)
    for path, problem in [
        (f"{FORM}?again={dead}", "it is a dead letter"),
        (f"{FORM}?again={greet.with_options(outbox=False).enqueue('b')}", "it has not finished"),
        (f"{FORM}?again=%00", "nothing is known"),
        (finished("greet", {"name": {"postroom-secret": "abc"}}), "is a secret"),
        (finished("greet", {"name": "a"}, headers={h.VERSION: 2}), "have version 2"),
    ]:
        response = root.post(path)
        assert response.status_code == 409
        assert problem in response.content.decode()


def test_a_removed_parameter_is_named(root):
    assert "no longer takes color" in get_html(root, finished("greet", {"name": "a", "color": "red"}))


def test_a_secret_is_typed_unseen(root):
    @job("connect")
    def connect(token: Secret):
        pass

    assert 'type="password" id="argument-token"' in get_html(root, "/queues/enqueue/connect/")


def test_flows_and_the_jobs_of_a_shared_queue_are_enqueued(postroom, root):
    calls = []

    @job("remind", queue="letters")
    def remind():
        calls.append("remind")

    @job("thank", queue="letters")
    def thank(customer: int, **options):
        calls.append((customer, options))

    @flow("ship")
    def ship(run: Run, order: str):
        calls.append(order)

    @flow("split")
    def split(run: Run, order: str, parts: int = 2):
        calls.append((order, parts))

    @job("tidy", every="1h")
    def tidy(days: int = 30):
        calls.append(days)

    assert 'href="?name=thank"' in get_html(root, "/queues/enqueue/letters/")
    for path, arguments, call in [
        ("/queues/enqueue/letters/?name=remind", {}, "remind"),
        ("/queues/enqueue/letters/?name=thank", {"customer": "7", "options": '{"a": 1}'}, (7, {"a": 1})),
        (finished("letters", {"customer": 8, "b": 2}, "thank"), {}, (8, {"b": 2})),
        ("/queues/enqueue/ship/", {"order": "1"}, "1"),
        (finished("ship", {"order": "2"}, ending="done"), {}, "2"),
        (finished("split", "3", headers={}, ending="done"), {}, ("3", 2)),
        (finished("tidy", {"due": "2027-01-02T00:00:00Z"}, headers={}), {}, 30),
    ]:
        assert submit(root, path, **arguments).status_code == 302, path
        postroom.drain()
        assert calls.pop() == call


def test_a_task_of_django_is_enqueued_and_run_again(postroom, root, monkeypatch):
    from site_.tasks import add

    # The project has no app of its own, and its task imports the API in a way that only tests do.
    monkeypatch.setattr("postroom.processors.tasks.discovery.task_modules", lambda: ["site_.tasks"])
    again = finished("tasks.default", {"task": add.module_path, "args": [1], "kwargs": {"b": 2}}, add.module_path, {})
    responses = [submit(root, "/queues/enqueue/tasks.default/", a="3", b="4"), submit(root, again)]
    postroom.drain()
    assert [add.get_result(response.url.rpartition("=")[2]).return_value for response in responses] == [7, 3]


@pytest.mark.parametrize("path", ["email/", "nowhere/", "greet/?name=other"])
def test_only_declared_jobs_have_a_form(root, path):
    assert root.post(f"/queues/enqueue/{path}").status_code == 404


@pytest.fixture(params=["job", "flow", "task"])
def closing(request, monkeypatch):
    """Declares a function with the parameters of ``close_account`` through each API, and returns its queue."""
    from site_ import typed_tasks

    typed_tasks.calls.clear()
    if request.param == "task":
        monkeypatch.setattr("postroom.processors.tasks.discovery.task_modules", lambda: ["site_.typed_tasks"])
        return "tasks.default"
    if request.param == "job":
        job("close")(typed_tasks.close_account.func)
    else:
        flow("close")(typed_tasks.close_in_flow)
    return "close"


def options_of(html, name):
    """Returns the value and the label of each option of a field."""
    select = re.search(rf'<select id="argument-{name}".*?</select>', html, re.DOTALL)[0]
    return [tuple(map(unescape, option)) for option in re.findall(r'value="(.*?)"[^>]*>(.*?)<', select)]


def test_booleans_and_enums_are_chosen(root, closing):
    html = get_html(root, f"/queues/enqueue/{closing}/")
    default = ("", "Use the default")
    assert options_of(html, "really") == options_of(html, "quietly") == [default, ("true",) * 2, ("false",) * 2]
    assert options_of(html, "plan") == [default, ("1", "FREE (1)"), ("2", "PAID (2)"), ("null", "null")]
    assert options_of(html, "reason") == [default, ("fraud", "fraud"), ("7", "7")]
    assert "bool, by default true" in html


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("really", "", True),
        ("really", "false", False),
        ("really", "False", False),
        ("really", "0", False),
        ("quietly", "False", False),
        ("plan", "2", 2),
        ("plan", "null", None),
        ("reason", "7", "7"),
        ("orders", "[1, 2]", [1, 2]),
    ],
)
def test_every_api_gets_the_value_that_was_meant(postroom, root, closing, name, text, expected):
    from site_.typed_tasks import calls

    assert submit(root, f"/queues/enqueue/{closing}/", customer="7", **{name: text}).status_code == 302
    postroom.drain()
    assert [call[name] for call in calls] == [expected]


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("customer", "seven", "customer must be a whole number<"),
        ("customer", "", "the argument customer is missing<"),
        ("really", "no", "really must be true or false<"),
        ("plan", "3", "plan must be one of the values that its type allows<"),
        ("reason", "other", "reason must be one of the values that its type allows<"),
        ("orders", '[1, "2"]', "orders[1] must be a whole number<"),
        ("orders", "1", "orders must be a JSON list or null<"),
        ("orders", "[1", "the argument orders is not JSON: check its quotes and brackets<"),
    ],
)
def test_every_api_refuses_a_wrong_value_in_plain_words(postroom, root, closing, name, text, problem):
    response = submit(root, f"/queues/enqueue/{closing}/", **{"customer": "7", name: text})
    assert response.status_code == 400
    assert f'id="argument-{name}-problem" class="problem" role="alert">{problem}' in response.content.decode()
    assert not postroom.published(closing)


def problems_at_fields(response):
    """Returns the names of the fields that are marked as invalid, and described by an error."""
    html = response.content.decode()
    names = re.findall(r'aria-invalid="true" aria-describedby="([\w-]+)-problem"', html)
    assert all(f'id="{name}-problem"' in html for name in names)
    return [name.removeprefix("argument-") for name in names]


def test_every_wrong_field_has_its_error_and_keeps_its_input(root, closing):
    response = submit(root, f"/queues/enqueue/{closing}/", customer="seven", plan="3", orders="[1", really="true")
    assert sorted(problems_at_fields(response)) == ["customer", "orders", "plan"]
    assert b"seven</textarea>" in response.content


class Address(pydantic.BaseModel):
    zip_code: int


def test_constraints_and_models_have_their_errors_at_their_fields(root):
    @job("order")
    def order(count: Annotated[int, msgspec.Meta(ge=1)], day: date, note: str, token: Secret):
        pass

    @job("deliver")
    def deliver(address: Address, floor: int):
        pass

    assert problems_at_fields(submit(root, "/queues/enqueue/order/", count="0", day="x", token="t")) == [
        "count",
        "day",
        "note",
    ]
    response = submit(root, "/queues/enqueue/deliver/", address='{"zip_code": "x"}', floor="x")
    assert problems_at_fields(response) == ["address", "floor"]


@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (datetime, "2027-01-31 09:00", "2027-01-31T09:00:00+01:00"),
        (datetime, " 2027-7-1 9:00\r\n", "2027-07-01T09:00:00+02:00"),
        (datetime | None, "2027-01-31 09:00:00 UTC", "2027-01-31T09:00:00Z"),
        (datetime, "2027-01-31T09:00-05:00", "2027-01-31T09:00:00-05:00"),
        (datetime, '"2027-01-31T09:00:00"', "2027-01-31T09:00:00"),
        (time_of_day, "9:30", "09:30:00"),
        (date, " 2027-01-31 ", "2027-01-31"),
        (UUID, f"\t{UUID(int=7)}\u00a0", str(UUID(int=7))),
        (str, " ada@example.com ", "ada@example.com"),
        (str, '" 2027-01-31 09:00"', " 2027-01-31 09:00"),
    ],
)
def test_a_field_takes_what_people_type(postroom, root, settings, annotation, text, expected):
    settings.TIME_ZONE = "Europe/Berlin"

    @job("note")
    def note(value: annotation):
        pass

    assert submit(root, "/queues/enqueue/note/", value=text).status_code == 302
    assert [json.loads(message.body) for message in broker().peek("note", 9)] == [{"value": expected}]


def test_a_wrong_time_is_answered_with_the_example_of_the_help(root):
    @job("note")
    def note(count: int, when: datetime):
        pass

    html = submit(root, "/queues/enqueue/note/", count="x", when="soon").content.decode()
    assert "correct the fields “count” and “when”" in html
    assert "must be a date and time such as 2027-01-31 09:00" in html


def test_a_time_that_the_clocks_repeat_is_refused(root, settings):
    settings.TIME_ZONE = "Europe/Berlin"

    @job("note")
    def note(at: datetime):
        pass

    html = submit(root, "/queues/enqueue/note/", at="2027-10-31 02:30").content.decode()
    assert "is ambiguous" in html
    assert re.search(r"time zone \(now CES?T\)", html)


def test_each_wrong_time_and_limit_has_its_error_at_its_field(postroom, root):
    assert problems_at_fields(root.get("/queues/search/?since=soon&until=later")) == ["since", "until"]
    assert problems_at_fields(root.get("/queues/dead/?since=1h&until=2h")) == ["until"]

    @job("sync", limit=2, limit_by="tenant", rate="9/s")
    def sync(tenant: str):
        pass

    job_id = sync.with_options(outbox=False).enqueue("acme")
    form = {"limits": "pause", "key": " acme ", "limit": "many", "rate": "fast"}
    assert problems_at_fields(root.post("/queues/queue/sync/", form)) == ["limit", "rate"]
    assert root.post("/queues/queue/sync/", form | {"limit": " 3 ", "rate": "Default"}).status_code == 302
    assert sync.status(job_id).blocked_by is not None


def test_the_only_argument_of_a_flow_is_named_in_an_error(root):
    @flow("ship")
    def ship(run: Run, order: int):
        pass

    assert b"order must be a whole number" in submit(root, "/queues/enqueue/ship/", order="x").content


def test_a_kept_choice_is_selected_and_a_removed_one_is_not_replaced(postroom, root):
    from site_.typed_tasks import close_account

    job("close")(close_account.func)
    assert submit(root, finished("close", {"customer": 7, "plan": 3})).status_code == 400
    submit(root, finished("close", {"customer": 7, "really": False, "plan": None}))
    assert postroom.published("close") == [{"customer": 7, "really": False, "plan": None}]


@pytest.mark.parametrize("closing", ["task"], indirect=True)
def test_a_task_repeats_arguments_that_differ_from_their_annotations_but_no_text_for_a_boolean(
    postroom, root, closing
):
    from site_.typed_tasks import calls, close_account

    name = close_account.module_path
    for arguments, status in [({"customer": "7", "reason": None}, 302), ({"customer": 7, "really": "False"}, 400)]:
        assert submit(root, finished(closing, {"task": name, "kwargs": arguments}, name, {})).status_code == status
    postroom.drain()
    assert [(call["customer"], call["reason"]) for call in calls] == [("7", None)]


def test_a_task_takes_any_json_for_an_annotation_that_cannot_be_checked(postroom, root, monkeypatch):
    monkeypatch.setattr("postroom.processors.tasks.discovery.task_modules", lambda: ["site_.loose_tasks"])
    path = "/queues/enqueue/tasks.default/"
    arguments = {"user": "7", "unknown": "x", "when": "today", "limit": "null"}
    assert b"numbers[1] must be a whole" in submit(root, path, **arguments, numbers='[1, "a"]').content
    assert submit(root, path, **arguments, numbers="[1]").status_code == 302
    assert [call.args for call in postroom.published("tasks.default")] == [[7, "x", "today", None, 1]]


def test_the_command_refuses_in_plain_words_and_warns_for_a_task(postroom, closing, capsys, caplog):
    from site_.typed_tasks import close_account

    arguments = {"customer": 7, "really": "False"}
    if closing == "close":
        with pytest.raises((SystemExit, CommandError)) as raised:
            call_command("postroom", "publish", closing, json.dumps(arguments))
        output = f"{raised.value} {capsys.readouterr().err}"
    else:
        call_command("postroom", "publish", closing, json.dumps({"task": close_account.module_path, "args": [7]}))
        assert not caplog.text
        call = {"task": close_account.module_path, "kwargs": arguments}
        call_command("postroom", "publish", closing, json.dumps(call))
        assert len(postroom.published(closing)) == 2
        output = caplog.text
    assert "really must be true or false" in output


@pytest.fixture
def discount():
    @job("discount")
    def discount(
        share: float, price: Decimal, extras: list[Decimal] | None = None, cap: Decimal = Decimal("Inf")
    ): ...

    return "/queues/enqueue/discount/"


@pytest.mark.parametrize(("text", "number"), [(".5", 0.5), ("-.5", -0.5), ("5.", 5), ("+007.25", 7.25), ("0", 0)])
def test_a_number_is_typed_as_people_write_it(postroom, root, discount, text, number):
    assert submit(root, discount, share=text, price=text).status_code == 302
    (payload,) = postroom.published("discount")
    assert payload["share"] == float(payload["price"]) == number


@pytest.mark.parametrize(
    ("name", "value"), [("price", "NaN"), ("price", "-Infinity"), ("price", "snan"), ("extras", ["1", "NaN"])]
)
def test_a_typed_decimal_must_be_finite(postroom, root, discount, capsys, name, value):
    text = value if isinstance(value, str) else json.dumps(value)
    response = submit(root, discount, **{"share": "1", "price": "1", name: text})
    assert response.status_code == 400
    assert f"{name} must be a finite number" in response.content.decode()
    with pytest.raises(SystemExit):
        call_command("postroom", "publish", "discount", json.dumps({"share": 1, "price": "1", name: value}))
    assert "must be a finite number" in capsys.readouterr().err
    assert not postroom.published("discount")
