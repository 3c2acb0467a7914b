"""Slow and repeated queries of real requests, from Django's instrumentation to the pages."""

import asyncio
import hashlib
import re
import statistics
import time
from collections.abc import Callable
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group, User
from django.db import connection, connections, transaction
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.models import Count, F, Max, Sum
from django.http import HttpRequest, HttpResponse
from django.test import AsyncClient, Client
from django.test.utils import CaptureQueriesContext
from django.urls import include, path
from psycopg import sql as psycopg_sql

from postroom import Queue, assign_queue, queue_json_publish
from postroom.processors.slow_queries import collect, measure
from postroom.processors.slow_queries.collect import publish_queries
from postroom.processors.slow_queries.durations import bucket_of, percentile
from postroom.processors.slow_queries.keep import expired, forget
from postroom.processors.slow_queries.models import SlowQuery
from postroom.processors.slow_queries.shape import shape_of
from tests.cleaning import delete_expired_rows

SLEEP = 0.03
reports = Queue("reports", int)
Keep = Callable[[], dict[str, SlowQuery]]


def run(sql: str, *params: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql, params)


def slow(request: HttpRequest, customer: str) -> HttpResponse:
    assert request.user.is_authenticated
    run("SELECT sleep(%s), 'the secret' /* of ada */", SLEEP)
    return HttpResponse()


def repeating(request: HttpRequest) -> HttpResponse:
    for number in range(12):
        User.objects.filter(pk=number).exists()
    return HttpResponse()


async def awaiting(request):
    for number in range(12):
        await User.objects.filter(pk=number).aexists()
    return HttpResponse()


async def iterating(request):
    for number in range(12):
        async for _ in User.objects.filter(pk=-number):
            pass
    return HttpResponse()


async def gathering(request):
    await asyncio.gather(*(User.objects.filter(pk=number).aexists() for number in range(12)))
    return HttpResponse()


def with_their_ids(request: HttpRequest) -> HttpResponse:
    for number in range(12):
        run(f"{'SELECT' if number % 2 else 'select'} * FROM auth_user WHERE id={number}")
    return HttpResponse()


@assign_queue(reports)
def report(number: int) -> None:
    run("SELECT sleep(%s), 'of a worker'", SLEEP)


urlpatterns = [
    path("customers/<str:customer>/", slow),
    path("repeating/", repeating),
    *(path(f"{view.__name__}/", view) for view in (awaiting, iterating, gathering)),
    path("with-ids/", with_their_ids),
    path("slow-queries/", include("postroom.processors.slow_queries.urls")),
]


@pytest.fixture(autouse=True)
def _site(postroom: Any, settings: Any, db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.ROOT_URLCONF = __name__
    monkeypatch.setattr(measure, "SLOW_THRESHOLD", SLEEP)
    connection.connection.create_function("sleep", 1, time.sleep)
    collect._collector.reset()  # the queries that have created the database may have been slow


@pytest.fixture
def keep(postroom: Any) -> Keep:
    """Has the worker store what was collected. Returns the queries by their SQL."""

    def drain() -> dict[str, SlowQuery]:
        publish_queries()
        postroom.drain()
        return {its.sql: its for its in SlowQuery.objects.all()}

    return drain


@pytest.fixture
def staff(client: Client) -> Client:
    client.force_login(User.objects.create_superuser("grace"))
    return client


def test_a_slow_query_is_shown_without_its_values(staff: Client, keep: Keep) -> None:
    for _ in range(3):
        staff.get("/customers/ada/")
    query = keep()["SELECT sleep(…), ?"]
    assert query.count == 3
    assert 3 * SLEEP <= query.seconds < 3 * query.slowest + 0.001
    assert query.page == "/customers/<customer>/"
    assert re.fullmatch(r"check_slow_queries\.py:\d+ in run", query.line)
    assert query.get_absolute_url() in staff.get("/slow-queries/").content.decode()
    page = staff.get(query.get_absolute_url()).content.decode()
    assert "/customers/&lt;customer&gt;/" in page
    assert "SELECT sleep(…)" in page
    assert "grace" in page
    forget(User.objects.get())
    assert "grace" not in staff.get(query.get_absolute_url()).content.decode()
    staff.post(query.get_absolute_url())
    assert "sleep" not in staff.get("/slow-queries/").content.decode()


@pytest.fixture
def nothing_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine any query can be slow, and would then be counted together with its repeats."""
    monkeypatch.setattr(measure, "SLOW_THRESHOLD", float("inf"))


@pytest.mark.usefixtures("nothing_is_slow")
def test_a_query_that_a_request_repeats_is_reported_once(staff: Client, keep: Keep) -> None:
    staff.get("/repeating/")
    (query,) = (query for query in keep().values() if query.times > 1)
    assert (query.count, query.times, query.page) == (1, 12, "/repeating/")
    assert query.line.endswith(" in repeating")
    assert "up to 12 queries" in staff.get("/slow-queries/?repeated").content.decode()
    assert query.get_absolute_url() not in staff.get("/slow-queries/").content.decode()
    assert "for 12 queries" in staff.get(query.get_absolute_url()).content.decode()


@pytest.mark.usefixtures("nothing_is_slow")
@pytest.mark.parametrize("server", ["wsgi", "asgi"])
@pytest.mark.parametrize(("view", "line_in_view"), [(awaiting, 2), (iterating, 2), (gathering, 1)])
def test_a_query_that_an_async_view_repeats_has_its_line(view, line_in_view, server, keep):
    get = Client().get if server == "wsgi" else async_to_sync(AsyncClient().get)
    get(f"/{view.__name__}/")
    (query,) = keep().values()
    assert query.line == f"check_slow_queries.py:{view.__code__.co_firstlineno + line_in_view} in {view.__name__}"


@pytest.mark.usefixtures("nothing_is_slow")
def test_repeated_queries_with_inline_values_are_grouped(staff: Client, keep: Keep) -> None:
    staff.get("/with-ids/")
    (query,) = (query for query in keep().values() if query.times > 1)
    assert (query.sql.lower(), query.times) == ("select * from auth_user where id = ?", 12)


def test_a_query_that_is_stored_stays_the_same(keep: Keep) -> None:
    """Kinds are a hash of the SQL that Django writes, so this one goes on in the row that an old release has made."""
    sql = 'SELECT "Shop_order"."id" FROM "Shop_order" WHERE "Shop_order"."id" = ?'
    kind = hashlib.sha256(sql.encode()).hexdigest()[:32]
    SlowQuery.objects.create(kind=kind, sql=sql, count=7, last_seen=time.time())
    for each in (sql.replace("?", "5"), sql.replace("SELECT", "select").replace("?", "%s")):
        collect.collect([collect.MeasuredQuery(each, "postgresql", 1, 1.0, time.time(), "")], "", "")
    assert keep()[sql].count == 9


def test_only_staff_sees_the_pages(client: Client) -> None:
    assert client.get("/slow-queries/").status_code == 302
    client.force_login(User.objects.create_user("ada"))
    assert client.get("/slow-queries/").status_code == 403


def test_workers_have_slow_queries_too(postroom: Any, keep: Keep) -> None:
    queue_json_publish(reports, 1)
    postroom.drain()
    query = keep()["SELECT sleep(…), ?"]
    assert (query.page, query.line.rpartition(" in ")[2]) == ("queue reports", "run")


def test_its_own_worker_does_not_report_itself(postroom: Any, keep: Keep, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each report would make another one."""
    run("SELECT sleep(%s), 1", SLEEP)
    publish_queries()
    monkeypatch.setattr(measure, "SLOW_THRESHOLD", 0.0)
    postroom.drain()
    assert not [sql for sql in keep() if "slow_query" in sql]


def test_what_does_not_fit_is_counted(
    monkeypatch: pytest.MonkeyPatch, keep: Keep, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(collect, "MAX_BUFFERED", 2)
    monkeypatch.setattr(measure, "SLOW_THRESHOLD", float("inf"))
    collect.collect([collect.MeasuredQuery("SELECT 1", "sqlite", 1, 1.0, time.time(), "")] * 5, "", "")
    assert keep()["SELECT ?"].count == 2
    assert "3 slow queries are not shown" in caplog.text


def test_composed_queries_are_read_and_long_ones_truncated(caplog: pytest.LogCaptureFixture) -> None:
    queries = measure.RequestQueries()
    before = measure.request_queries.set(queries)
    context = {"connection": DatabaseWrapper(dict(connection.settings_dict))}
    name = psycopg_sql.SQL("SELECT {}").format(psycopg_sql.Identifier("name"))
    for sql in (name, "x" * 1_000_000):
        for _ in range(measure.REPEAT_THRESHOLD):
            measure.measure(lambda *_: None, sql, (), many=False, context=context)
    measure.request_queries.reset(before)
    assert [each.sql for each in queries.slow_or_repeated()] == ['SELECT "name"', "x" * measure.MAX_SQL_LENGTH]
    assert caplog.text == ""


def test_a_connection_opened_inside_an_execute_wrapper_stays_measured() -> None:
    """The end of the block removes that wrapper, and no other."""
    new = connections.create_connection("default")
    with new.execute_wrapper(lambda execute, *arguments: execute(*arguments)), new.cursor() as cursor:
        cursor.execute("SELECT 1")
    assert new.execute_wrappers == [measure.measure]
    new.close()


@pytest.mark.medium
def test_a_fast_query_costs_little_besides_reading_the_clock() -> None:
    """Looking for the line of each query would take longer than this."""
    context = {"connection": connection}
    queries = [f"SELECT {number}" for number in range(20)]

    def seconds(wrapper: Callable[..., Any]) -> float:
        began = time.perf_counter()
        for sql in queries * 10:
            wrapper(execute, sql, (), False, context)
        return time.perf_counter() - began

    def execute(sql: str, params: Any, many: bool, context: dict[str, Any]) -> None:
        pass

    def only_time(execute, sql, params, many, context):
        began = time.perf_counter()
        execute(sql, params, many, context)
        return time.perf_counter() - began

    before = measure.request_queries.set(measure.RequestQueries())
    # The wrappers take turns in short rounds, so that a change in the machine's speed affects both.
    ratio = statistics.median(seconds(measure.measure) / seconds(only_time) for _ in range(500))
    measure.request_queries.reset(before)
    assert ratio < 6


@pytest.mark.parametrize(
    ("sql", "shape"),
    [
        (
            'SELECT "a"."b2" FROM "a" WHERE "a"."id" = %s LIMIT 21',
            'SELECT "a"."b2" FROM "a" WHERE "a"."id" = ? LIMIT ?',
        ),
        ("WHERE x IN (%s, %s,\n %s) AND y IN (7)", "WHERE x IN (…) AND y IN (…)"),
        ("VALUES (%s, %s), (%s, %s)", "VALUES (…)"),
        ("x = 'it''s' OR y = 'C:\\' OR z = 'b'", "x = ? OR y = ? OR z = ?"),
        (r"x = E'it\'s' OR y = 'b'", "x = ? OR y = ?"),
        ("x = $tag$ it's $$ $tag$ OR y = $$b$$ OR z = $1", "x = ? OR y = ? OR z = ?"),
        ("x = 1.5e-7 OR y = 0x1F OR z = .5", "x = ? OR y = ? OR z = ?"),
        ("SELECT 1 -- for ada\n, x /* and bob */ FROM t1", "SELECT ?, x FROM t1"),
        ("x = 'cut", "x = ?"),
        ('x = "cu', 'x = "cu'),
        ('SAVEPOINT "s139_x3"', "SAVEPOINT …"),
        ("x::text", "x::text"),
        ("IN (%s::uuid, '4'::numeric(5, 2), NULL)", "IN (…)"),
        ("VALUES (%s, DEFAULT, now()), (%s::jsonb, DEFAULT, now())", "VALUES (…)"),
        ("VALUES (%s, %s), (%s, %s), (%s,", "VALUES (…)"),
        ("(a,b) IN ((1,2),(3,4))", "(a, b) IN (…)"),
        ("x>-5 AND y = z-5", "x > ? AND y = z-?"),
        ("x = ANY(ARRAY[1,2])", "x = ANY(ARRAY[…])"),
        ("(a = 1 OR a = 2) AND b", "(a = ? OR …) AND b"),
        ("(a = 1 OR a = 2 OR a = 3) AND b", "(a = ? OR …) AND b"),
        ("a = 1 OR ab = 2", "a = ? OR ab = ?"),
        ("CASE WHEN (i = 1) THEN 5 ELSE NULL END", "CASE WHEN (i = ?) THEN ? ELSE NULL END"),
        ("CASE WHEN (i = 1) THEN 5 WHEN (i = 2) THEN 6 ELSE NULL END", "CASE WHEN (i = ?) THEN ? ELSE NULL END"),
        (
            "CASE WHEN (i = 1) THEN CAST('a' AS x) WHEN (i = 2) THEN CAST('b' AS x) END",
            "CASE WHEN (i = ?) THEN CAST(? AS x) END",
        ),
        ("x = %s::int AND y = '2'::timestamp with time zone ORDER BY z", "x = ? AND y = ? ORDER BY z"),
        ('SET "x" = NULL, "y" = true WHERE z IS NULL;', 'SET "x" = ?, "y" = ? WHERE z IS NULL'),
        ("x BETWEEN -1 AND -2 LIMIT -1", "x BETWEEN ? AND ? LIMIT ?"),
        ("a @> '[1]' AND b<@c", "a @> ? AND b <@ c"),
        ("x = X'1F' AND y = U&'a'", "x = ? AND y = ?"),
        (
            "WHERE ((a = 1 OR b = 1) AND (a = 2 OR b = 2) AND (a = 3 OR b = 3))",
            "WHERE ((a = ? OR b = ?) AND (a = ? OR b = ?))",
        ),
        ("SELECT 1 UNION ALL SELECT 2 UNION ALL SELECT 3", "SELECT ? UNION ALL …"),
        ('DECLARE "_django_curs_140_sync_1" CURSOR FOR x', "DECLARE _django_curs … CURSOR FOR x"),
    ],
)
def test_the_shape_of_a_query_has_no_values(sql: str, shape: str) -> None:
    assert shape_of(sql, "postgresql") == shape


def test_the_shape_of_any_query_is_found_quickly() -> None:
    """Expressions that try again from each place would take seconds."""
    for part in (
        "a = 1 OR ",
        "x OR ",
        "(",
        "(?,",
        "WHEN ",
        "WHEN a = 1 THEN 2 ",
        "a AND ",
        "1::",
        "'",
        "-",
        "ARRAY[1,",
    ):
        began = time.process_time()
        shape_of((part * measure.MAX_SQL_LENGTH)[: measure.MAX_SQL_LENGTH], "postgresql")
        assert time.process_time() - began < 0.5


def test_the_shape_of_a_mysql_query_has_no_values() -> None:
    sql = r"""SELECT `a` FROM b WHERE x = 'it\'s' AND y = "ada" AND z = "\"bob" # carol"""
    assert shape_of(sql, "mysql") == "SELECT `a` FROM b WHERE x = ? AND y = ? AND z = ?"


@pytest.mark.parametrize(
    ("sql", "shape"),
    [
        ('SELECT "email" FROM "auth_user" WHERE x = "Ada ""L"""', 'SELECT "email" FROM "auth_user" WHERE x = ?'),
        ('SELECT 1 FROM t WHERE x IN ("ada", "bob") OR "eve" = y', "SELECT ? FROM t WHERE x IN (…) OR ? = y"),
        ('INSERT INTO "t" ("email") VALUES ("ada")', 'INSERT INTO "t" ("email") VALUES (…)'),
        ('SELECT "t"."a" AS "b" FROM "t" ORDER BY "b"', 'SELECT "t"."a" AS "b" FROM "t" ORDER BY "b"'),
        ('SELECT x FROM t WHERE x IS DISTINCT FROM "ada"', "SELECT x FROM t WHERE x IS DISTINCT FROM ?"),
        ('SELECT x FROM t WHERE x LIKE "cut', "SELECT x FROM t WHERE x LIKE ?"),
    ],
)
def test_the_shape_of_a_sqlite_query_has_no_values_in_double_quotes(sql: str, shape: str) -> None:
    assert shape_of(sql, "sqlite") == shape


def test_the_queries_of_the_orm_keep_their_names_on_sqlite() -> None:
    with CaptureQueriesContext(connection) as queries, transaction.atomic():
        ada = User.objects.create(username="ada")
        ada.groups.add(Group.objects.create(name="staff"))
        User.objects.update(email=F("username"))
        counted = User.objects.annotate(number=Count("groups")).filter(groups__in=Group.objects.all())
        counted.order_by("number")[:5].aggregate(Sum("number"), Max("last_login"))
        Group.objects.bulk_create(
            [Group(id=1, name="new")], update_conflicts=True, update_fields=["name"], unique_fields=["id"]
        )
        ada.delete()
    for query in queries:
        assert shape_of(query["sql"], "sqlite") == shape_of(query["sql"], "postgresql")


def test_percentiles_are_accurate_to_six_percent() -> None:
    counts: dict[str, int] = {}
    for number in range(1, 1001):
        step = bucket_of(number / 1000)
        counts[step] = counts.get(step, 0) + 1
    assert percentile(counts, 50) == pytest.approx(0.5, rel=0.06)
    assert percentile(counts, 95) == pytest.approx(0.95, rel=0.06)


def test_old_queries_are_deleted() -> None:
    SlowQuery.objects.create(kind="old", last_seen=time.time() - 31 * 86400)
    SlowQuery.objects.create(kind="new", last_seen=time.time())
    delete_expired_rows(expired)
    assert [query.kind for query in SlowQuery.objects.all()] == ["new"]
