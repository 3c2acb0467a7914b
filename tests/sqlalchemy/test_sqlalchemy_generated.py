"""Drawn requests and sequences of jobs keep the rules in ``drawn_model``, judged by what the database and the broker
hold. A failure names its seed, and ``DRAWN_SEED=seed pytest …`` plays only that one."""

import gc
import os
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from testbed.database import Database
from tests.long_runs import IS_LONG
from tests.sqlalchemy import shop
from tests.sqlalchemy.drawn_database import Observer
from tests.sqlalchemy.drawn_jobs import Consumer, Drain, Workers, draw_events
from tests.sqlalchemy.drawn_requests import Request, Site, draw_request


def on(setting: str, *values: object) -> object:
    database, _, broker = setting.partition("-")
    marks = [pytest.mark.postgres] * (database == "postgres")
    name = "-".join([setting, *(f"{its.start}to{its.stop}" if isinstance(its, range) else its for its in values)])
    return pytest.param(database, broker == "outbox", *values, marks=marks, id=name)


SETTINGS = ["sqlite-outbox", "postgres-broker", "postgres-outbox"]
APPLICATIONS = ["plain", "Flask"]

RARE_REQUESTS = [2054, 10_743, 11_551, 11_583, 11_775, 30_034]
"""Seeds with which the longer form has found a fault. They draw other requests if ``draw_request`` changes."""


@pytest.fixture
def observer(database: Database, outbox: bool, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Observer]:
    server = request.getfixturevalue("postgres_server") if database.kind == "postgres" else None
    with (
        shop.open_shop(database, tmp_path) as its,
        closing(Observer(its, database.connect, server, outbox)) as observer,
    ):
        yield observer


@pytest.mark.slow
@pytest.mark.parametrize(
    ("database", "outbox", "seeds"),
    [on(each, range(1000 * n, 1000 * n + 30)) for n, each in enumerate(SETTINGS)]
    + [on(each, range(10_000 * n, 10_000 * n + 1000)) for n, each in enumerate(SETTINGS, 1) if IS_LONG],
    indirect=["database"],
)
def test_generated_requests_agree_with_the_model(observer: Observer, seeds: range) -> None:
    with closing(Site(observer)) as site:
        for seed in chosen([*seeds, *RARE_REQUESTS]):
            if seed % 20 == 0:
                gc.collect()  # closes the connections of the applications before
            request = draw_request(seed)
            if (result := site.play(request))[0]:
                pytest.fail(described(seed, *smallest(site, request, result)), pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("database", "outbox", "application", "seeds"),
    [on("sqlite-outbox", "plain", range(6)), on("postgres-broker", "plain", range(18, 21))]
    + [on("postgres-outbox", "Flask", range(6, 10)), on("postgres-broker", "Flask", range(100, 104))]
    + [on(each, app, range(100, 200)) for each in SETTINGS for app in APPLICATIONS if IS_LONG],
    indirect=["database"],
)
def test_generated_jobs_in_a_consumer_agree_with_the_model(
    observer: Observer, application: str, seeds: range
) -> None:
    with closing(Consumer(observer, application)) as consumer:
        play_events(consumer, application, seeds)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("database", "outbox", "application", "seeds"),
    [on("sqlite-outbox", "plain", range(200, 210)), on("sqlite-outbox", "Flask", range(10, 18))]
    + [on("postgres-broker", "plain", range(30, 40)), on("sqlite-outbox", "plain", range(333, 334))]
    + [on(each, app, range(200, 500)) for each in SETTINGS[:2] for app in APPLICATIONS if IS_LONG],
    indirect=["database"],
)
def test_generated_jobs_in_a_drain_agree_with_the_model(
    observer: Observer, postroom: object, application: str, seeds: range
) -> None:
    with closing(Drain(observer, application, postroom)) as drain:
        play_events(drain, application, seeds)


def play_events(workers: Workers, application: str, seeds: range) -> None:
    for seed in chosen(seeds):
        problems, history = workers.play(draw_events(seed, application))
        if problems:
            pytest.fail(f"seed {seed}: {problems[0]}, after these events:{''.join(history)}", pytrace=False)


def chosen(seeds: Iterable[int]) -> Iterable[int]:
    return [int(os.environ["DRAWN_SEED"])] if "DRAWN_SEED" in os.environ else seeds


def smallest(
    site: Site, request: Request, result: tuple[list[str], list[str]]
) -> tuple[Request, list[str], list[str]]:
    """Leaves out steps for as long as the request has the same first problem."""
    kind = result[0][0].partition("(")[0]
    for smaller in request.smaller():
        if (smaller_outcome := site.play(smaller))[0] and smaller_outcome[0][0].startswith(kind):
            return smallest(site, smaller, smaller_outcome)
    return request, *result


def described(seed: int, request: Request, problems: list[str], history: list[str]) -> str:
    return f"seed {seed}: {problems[0]}\n    {request}\n    {', '.join(history)}"
