"""Asks every bundled app the same four questions. ``ANSWERS``, near the end, is the table.

All checks share one shop with two workers. Its database is PostgreSQL, on which transactions can overlap."""

import itertools
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest

import postroom.processors
from testbed.push_services import GOOGLE_LOGIN, MOZILLA, Reply
from testbed.waiting import STARTUP_TIMEOUT
from tests.processors.all_apps import BROKERS, new_database, open_shop

WORKERS = 2
SLOW_ITEMS = WORKERS + 1
"""So many slow items block an app that handles one item at a time in each worker."""
BLOCKED_SESSIONS = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.fixture(scope="module", params=BROKERS)
def running_shop(request, postgres_server, tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    with new_database(postgres_server) as (_, database), open_shop(request, folder, database) as shop:
        shop.call("migrate")
        for _ in range(WORKERS):
            shop.start("postroom", "worker", "--grace=1")
        shop.until(lambda: all("consuming" in log for log in shop.logs()), "no worker starts", STARTUP_TIMEOUT)
        yield shop


@pytest.fixture
def shop(running_shop):
    yield running_shop
    running_shop.mail_server.fault = lambda stage, mail: ""
    running_shop.mail_server.seconds_per_mail = 0
    running_shop.push_services.fault = lambda request: None


def items(name, count):
    return [f"{name} {number}" for number in range(count)]


def addresses(name, count):
    return [f"{name}.{number}@example.com" for number in range(count)]


def wait_for_mails(shop, recipients):
    """Waits until each recipient has a mail, and checks that none has two."""
    shop.until(lambda: set(recipients) <= set(shop.mail_server.recipients()), "mails are missing")
    assert sorted(filter(set(recipients).__contains__, shop.mail_server.recipients())) == sorted(recipients)


def wait_for_pushes(shop, title, count=1):
    shop.until(
        lambda: shop.push_services.titles().count(title) >= count, f"{title!r} has not reached {count} devices"
    )


def wait_for_notes(shop, prefix, count=1):
    shop.until(lambda: len(shop.notes(prefix)) >= count, f"the workers have not reached {count} of {prefix!r}")


def count_failed_attempts(shop):
    return sum(log.count(" failed, next in ") for log in shop.logs())


def count_rows(shop, query):
    with closing(shop.database.connect()) as connection:
        return len(connection.execute(query).fetchall())


def check_that_both_workers_count(shop, table, add, count):
    """Locks the table's rows until both workers are about to add to the same one, and then checks the sum."""
    added = count()

    def add_and_see_both_wait():
        nonlocal added
        add()
        added += 1
        return count_rows(shop, BLOCKED_SESSIONS) >= WORKERS

    add()
    added += 1
    shop.until(lambda: count() == added, "the row is not stored")
    with closing(shop.database.connect()) as connection:
        connection.execute(f"SELECT 1 FROM {table} FOR UPDATE")
        shop.until(add_and_see_both_wait, "the workers do not overlap")
    shop.until(lambda: count() == added, "an update is lost")


# activity


def all_views_of_a_page_are_counted(shop):
    check_that_both_workers_count(
        shop, "activity_page_day", lambda: shop.call("view_page", None), lambda: shop.call("count_page_views")
    )


def all_views_of_a_user_are_counted(shop):
    check_that_both_workers_count(
        shop, "user_activity", lambda: shop.call("view_page", 1), lambda: shop.call("count_user_views")
    )


# email


def check_that_a_single_mail_overtakes(shop, name, send):
    """``send`` queues a burst while the server accepts none of its mails. The single mail follows."""
    server = shop.mail_server
    burst = addresses(name, 200)
    single = f"reset.{name}@example.com"
    server.seconds_per_mail = 0.2
    with shop.closed_gate(name):
        send(burst)
        shop.until(lambda: set(burst) & set(server.offered), "the burst does not begin")
        shop.call("send_mails", [single])
    shop.until(lambda: single in server.offered, "the single mail is not sent")
    server.seconds_per_mail = 0
    wait_for_mails(shop, [*burst, single])
    sent_before = set(burst) & set(server.offered[: server.offered.index(single)])
    assert len(sent_before) < 0.7 * len(burst)


def a_mail_overtakes_a_job_for_each_recipient(shop):
    def send(recipients):
        shop.call("send_mails_from_jobs", recipients)
        wait_for_notes(shop, "queued newsletter", len(recipients))

    check_that_a_single_mail_overtakes(shop, "newsletter", send)


def a_mail_overtakes_a_flood_of_error_reports(shop):
    check_that_a_single_mail_overtakes(
        shop, "admin", lambda burst: shop.call("send_mails_from_failing_requests", burst)
    )


def a_mail_passes_slow_ones(shop):
    slow = addresses("slow", SLOW_ITEMS)
    with shop.closed_gate("slow"):
        shop.call("send_mails", slow)
        shop.until(lambda: set(slow) <= set(shop.mail_server.offered), "slow mails wait for each other")
        shop.call("send_mails", ["quick@example.com"])
        wait_for_mails(shop, ["quick@example.com"])
    wait_for_mails(shop, slow)


def a_limit_in_unknown_words_is_charged_to_the_account(shop):
    server = shop.mail_server
    guests = addresses("guest", 30)
    server.fault = lambda stage, mail: "550 Demasiados envios por ahora" if stage == "DATA" else ""
    shop.call("send_mails_together", guests)
    shop.until(lambda: len(set(guests) & set(server.offered)) >= 3, "the mails are not tried")
    server.fault = lambda stage, mail: ""
    shop.until(lambda: shop.notes("refused guest") or set(guests) <= set(server.recipients()), "mails are missing")
    assert shop.notes("refused guest") == []


def an_unknown_user_is_charged_alone(shop):
    unknown = "nobody@example.com"
    members = addresses("member", 12)
    shop.mail_server.fault = lambda stage, mail: "550 5.1.1 User unknown" if unknown in mail.rcpt_tos else ""
    shop.call("send_mails_together", [unknown, *members])
    wait_for_mails(shop, members)
    wait_for_notes(shop, f"refused {unknown}")
    assert shop.notes("refused member") == []


# errors


def errors_are_stored_while_a_mail_about_them_is_slow(shop):
    server = shop.mail_server
    offered = server.offered.count("ops@example.com")
    shop.call("end_pause_between_error_mails")
    with shop.closed_gate("ops"):
        shop.call("report_error", "The till is stuck")
        shop.until(lambda: server.offered.count("ops@example.com") > offered, "the error is not mailed")
        shop.call("report_error", "The till is stuck")
        shop.call("report_error", "The door is open")
        for message, count in [("The till is stuck", 2), ("The door is open", 1)]:
            shop.until(lambda: shop.call("count_errors", message) == count, "an error waits for the mail")  # noqa: B023
    shop.until(lambda: any(b"The till is stuck" in mail.content for mail in server.received), "the mail is lost")


def all_occurrences_of_an_error_are_counted(shop):
    message = "The shelf is empty"
    shop.call("end_pause_between_error_mails")
    shop.call("report_error", message)
    # The notification locks the row too, and would pass for the second worker.
    shop.until(lambda: any(message.encode() in mail.content for mail in shop.mail_server.received), "no mail is sent")
    check_that_both_workers_count(
        shop, "error_kind", lambda: shop.call("report_error", message), lambda: shop.call("count_errors", message)
    )


def a_failing_mail_server_is_not_charged_to_the_chat(shop):
    server = shop.mail_server
    message = "The lights are off"
    refusals = ["451 4.3.0 Try again later"]

    def refuse_once(stage, mail):
        if stage == "DATA" and message.encode() in mail.content and refusals:
            return refusals.pop()
        return ""

    server.fault = refuse_once
    shop.call("end_pause_between_error_mails")
    shop.call("report_error", message)
    shop.until(lambda: any(message.encode() in mail.content for mail in server.received), "the mail is lost")
    wait_for_notes(shop, f"chat {message}")
    assert refusals == []
    assert shop.notes(f"chat {message}") == [f"chat {message}"]


# inbound_mail


def an_answer_overtakes_a_burst_about_another_order(shop):
    burst = items("thread", 60)
    with shop.closed_gate("thread"):
        shop.call("answer_by_mail", shop.call("add_order"), burst)
        wait_for_notes(shop, "thread")
        shop.call("answer_by_mail", shop.call("add_order"), ["question"])
    wait_for_notes(shop, "question")
    with shop.hurrying():
        wait_for_notes(shop, "thread", len(burst))
    notes = shop.notes(("thread", "question"))
    assert notes.index("question") < len(burst) / 2


def an_answer_passes_slow_ones_about_other_orders(shop):
    with shop.closed_gate("attachment"):
        for text in items("attachment", SLOW_ITEMS):
            shop.call("answer_by_mail", shop.call("add_order"), [text])
        wait_for_notes(shop, "attachment")
        order = shop.call("add_order")
        shop.call("answer_by_mail", order, ["thanks"])
        shop.until(lambda: shop.call("notes_of", order) == ["thanks"], "the answer waits for slow ones")


def all_answers_about_an_order_are_kept(shop):
    order = shop.call("add_order")
    answers = items("answer", 12)
    shop.call("answer_by_mail", order, answers)
    wait_for_notes(shop, "answer", len(answers))
    last = shop.notes("answer")[-1]
    shop.until(lambda: last in shop.call("notes_of", order), "the last answer is lost")
    assert sorted(shop.call("notes_of", order)) == sorted(answers)


# presence


def a_report_passes_a_slow_one_of_another_server(shop):
    servers = (f"quick-{number}" for number in itertools.count())

    def is_announced():  # Some servers share the slow one's shard.
        shop.call("report_presence", next(servers), ["bob"], [])
        return shop.notes("bob")

    with shop.closed_gate("ada"):
        shop.call("report_presence", "slow", ["ada"], [])
        wait_for_notes(shop, "ada")
        shop.until(is_announced, "all servers wait for one report")


def a_user_who_moves_to_another_server_is_announced_as_online(shop):
    servers = (f"new-{number}" for number in itertools.count())

    def has_other_worker_decided():
        shop.call("report_presence", next(servers), ["eve"], [])
        is_stored = count_rows(shop, "SELECT 1 FROM presence_connected WHERE server LIKE 'new-%'")
        return is_stored or count_rows(shop, BLOCKED_SESSIONS)

    shop.call("report_presence", "old", ["eve"], [])
    shop.until(lambda: shop.call("is_online", "eve"), "the report is not stored")
    with shop.closed_gate("eve"):
        shop.call("report_presence", "old", [], ["eve"])
        wait_for_notes(shop, "eve", 2)
        shop.until(has_other_worker_decided, "the workers do not overlap")
    # The check may have reported several new servers, and two workers may each announce her as online.
    shop.until(lambda: len(shop.notes("eve")) >= 3, "the user is not announced as online, offline and online")


# push


def a_push_overtakes_an_announcement(shop):
    services = shop.push_services
    everybody = shop.call("add_users", "reader", "apns", 1000)
    chatter = shop.call("add_user", "chatter", "apns", "c" * 64)
    services.latency = 3.0  # The announcement then takes 15 s or more.
    shop.call("send_push", everybody, "An announcement")
    wait_for_pushes(shop, "An announcement")
    shop.call("send_push", chatter, "A message")
    wait_for_pushes(shop, "A message")
    services.latency = 0.0
    wait_for_pushes(shop, "An announcement", len(everybody))
    titles = services.titles()
    assert titles[: titles.index("A message")].count("An announcement") < 0.7 * len(everybody)


def a_push_passes_those_for_a_silent_host(shop):
    services = shop.push_services
    browser = shop.call("add_user", "surfer", "browser", services.subscription("surfer"))
    phone = shop.call("add_user", "caller", "apns", "d" * 64)
    unanswered = []

    def ignore_browsers(request):
        if request.host != MOZILLA:
            return None
        unanswered.append(request)
        return Reply(silent=True)

    services.fault = ignore_browsers
    for title in items("To a browser", SLOW_ITEMS):
        shop.call("send_push", browser, title)
        shop.until(lambda: unanswered, "the browser's service is not asked")
        shop.call("send_push", phone, f"After {title}")
        wait_for_pushes(shop, f"After {title}")
    assert not services.has_lost_connection(MOZILLA), "the phone has waited until a worker gave up"
    services.fault = lambda request: None
    services.hang_up(MOZILLA)


def an_older_notification_does_not_replace_a_newer_one(shop):
    services = shop.push_services
    fan = shop.call("add_user", "fan", "apns", "f" * 64)
    scores = items("Score", 10)
    refusals = [Reply(429, {"reason": "TooManyRequests"}, {"retry-after": "1"})]

    def refuse_once(request):
        if b"Score" in request.body and refusals:
            return refusals.pop()
        return None

    services.fault = refuse_once
    shop.call("send_push", fan, scores[0], "score")
    shop.until(lambda: not refusals, "the first score is not sent")
    for score in scores[1:]:
        shop.call("send_push", fan, score, "score")
    wait_for_pushes(shop, scores[-1])
    shop.until(lambda: shop.call("unfinished_jobs", "push_devices") == 0, "notifications remain")
    shown = [title for title in services.titles() if title in scores]
    assert shown == sorted(shown)


def a_revoked_key_is_charged_to_its_service(shop):
    services = shop.push_services
    androids = shop.call("add_users", "android", "fcm", 60)
    iphone = shop.call("add_user", "iphone", "apns", "e" * 64)
    failed_attempts = count_failed_attempts(shop)
    logins = []

    def refuse_logins(request):
        if request.host != GOOGLE_LOGIN:
            return None
        logins.append(request)
        return Reply(400, {"error": "invalid_grant"})

    services.fault = refuse_logins
    shop.call("send_push", androids, "For Android")
    shop.until(lambda: logins, "Google is not asked")
    shop.call("send_push", iphone, "For an iPhone")
    wait_for_pushes(shop, "For an iPhone")
    shop.until(lambda: len(logins) > WORKERS, "no worker probes")
    assert len(logins) < len(androids) / 3
    services.fault = lambda request: None
    wait_for_pushes(shop, "For Android", len(androids))
    assert count_failed_attempts(shop) == failed_attempts


# slow_queries


def all_occurrences_of_a_query_are_counted(shop):
    check_that_both_workers_count(
        shop, "slow_query", lambda: shop.call("repeat_query"), lambda: shop.call("count_repeated_queries")
    )


# tasks


def a_task_overtakes_a_burst_of_another(shop):
    burst = items("export", 200)
    with shop.closed_gate("export"):
        shop.call("enqueue_tasks", "export", [[item] for item in burst])
        wait_for_notes(shop, "export")
        shop.call("enqueue_tasks", "confirm", [["confirmation"]])
        wait_for_notes(shop, "confirmation")
        assert len(shop.notes("export")) < len(burst)
    with shop.hurrying():
        wait_for_notes(shop, "export", len(burst))


def a_call_passes_slow_ones_of_the_same_task(shop):
    with shop.closed_gate("report"):
        shop.call("enqueue_tasks", "confirm", [[item] for item in items("report", SLOW_ITEMS)])
        wait_for_notes(shop, "report", SLOW_ITEMS)
        shop.call("enqueue_tasks", "confirm", [["receipt"]])
        wait_for_notes(shop, "receipt")


def a_limit_of_one_keeps_all_updates(shop):
    order = shop.call("add_order")
    remarks = items("remark", 8)
    shop.call("enqueue_tasks", "add_to_notes", [[order, remark] for remark in remarks])
    shop.until(lambda: sorted(shop.call("notes_of", order)) == remarks, "an update is lost")


class Answers(NamedTuple):
    """For each question, the checks which show that the app does well, or the reason why it does not apply."""

    burst: list | str
    """Does a single item wait behind a burst?"""
    slow_item: list | str
    """Does one slow item hold up the rest?"""
    lost_update: list | str
    """Do two workers lose an update?"""
    shared_failure: list | str
    """Is a shared failure charged to its cause?"""


ONLY_STATISTICS = "Nobody waits for a single item: items only add to totals, which are stored in batches."
ONLY_STATEMENTS = "A batch takes a few statements, and calls neither a service nor the application's code."
NO_SERVICE = "The app calls no service. Its items share only the database, which fails as it does for any job."
NO_QUEUE = "The app renders in the caller's thread. It has no queue, no table and no service."

ANSWERS = {
    "activity": Answers(
        burst=ONLY_STATISTICS,
        slow_item=ONLY_STATEMENTS,
        lost_update=[all_views_of_a_page_are_counted, all_views_of_a_user_are_counted],
        shared_failure=NO_SERVICE,
    ),
    "email": Answers(
        burst=[a_mail_overtakes_a_job_for_each_recipient, a_mail_overtakes_a_flood_of_error_reports],
        slow_item=[a_mail_passes_slow_ones],
        lost_update="No two mails change the same row. The bursts show that two workers send each mail once.",
        shared_failure=[a_limit_in_unknown_words_is_charged_to_the_account, an_unknown_user_is_charged_alone],
    ),
    "errors": Answers(
        burst="A process counts a flood in memory, and publishes one event for each kind and second.",
        slow_item=[errors_are_stored_while_a_mail_about_them_is_slow],
        lost_update=[all_occurrences_of_an_error_are_counted],
        shared_failure=[a_failing_mail_server_is_not_charged_to_the_chat],
    ),
    "inbound_mail": Answers(
        burst=[an_answer_overtakes_a_burst_about_another_order],
        slow_item=[an_answer_passes_slow_ones_about_other_orders],
        lost_update=[all_answers_about_an_order_are_kept],
        shared_failure=NO_SERVICE,
    ),
    "markdown": Answers(burst=NO_QUEUE, slow_item=NO_QUEUE, lost_update=NO_QUEUE, shared_failure=NO_QUEUE),
    "presence": Answers(
        burst="A live server collects the changes of its users, and reports them together at intervals.",
        slow_item=[a_report_passes_a_slow_one_of_another_server],
        lost_update=[a_user_who_moves_to_another_server_is_announced_as_online],
        shared_failure=NO_SERVICE,
    ),
    "push": Answers(
        burst=[a_push_overtakes_an_announcement],
        slow_item=[a_push_passes_those_for_a_silent_host],
        lost_update=[an_older_notification_does_not_replace_a_newer_one],
        shared_failure=[a_revoked_key_is_charged_to_its_service],
    ),
    "slow_queries": Answers(
        burst=ONLY_STATISTICS,
        slow_item=ONLY_STATEMENTS,
        lost_update=[all_occurrences_of_a_query_are_counted],
        shared_failure=NO_SERVICE,
    ),
    "tasks": Answers(
        burst=[a_task_overtakes_a_burst_of_another],
        slow_item=[a_call_passes_slow_ones_of_the_same_task],
        lost_update=[a_limit_of_one_keeps_all_updates],
        shared_failure="Only a task's own code knows what it shares with others. The backend calls no service.",
    ),
}

CHECKS = [
    pytest.param(check, id=f"{app}-{question}-{check.__name__}")
    for app, answers in ANSWERS.items()
    for question, answer in answers._asdict().items()
    if not isinstance(answer, str)
    for check in answer
]


def test_every_bundled_app_answers_every_question():
    packages = Path(postroom.processors.__file__).parent.glob("*/__init__.py")
    assert set(ANSWERS) == {package.parent.name for package in packages}
    assert all(answer for answers in ANSWERS.values() for answer in answers)


@pytest.mark.medium
@pytest.mark.postgres
@pytest.mark.parametrize("check", CHECKS)
def test_the_answer_holds_with_two_workers(shop, check):
    check(shop)
