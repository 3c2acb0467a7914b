"""Every soak in its short form. The long ones: ``make soak CASE=…``."""

import pytest

from soaks.__main__ import DATABASES, ON_EACH_BROKER, ON_SERVERS, module_of
from soaks.__main__ import SOAKS as ALL_SOAKS
from testbed.installed import require_program
from testbed.result import Result

pytestmark = pytest.mark.slow  # shorter tests look at most of what they do

SOAKS = [case for case in ALL_SOAKS if case not in ("chaos", "simulation", "ordinary-day")]  # tested in other files
OF_ALL = [case for case in ON_EACH_BROKER if case in SOAKS and case not in DATABASES]
ON_SQLITE = [case for case in SOAKS if case in (*OF_ALL, "broker-away", "live-hostile", "mail-in", "releases")]
ON_POSTGRESQL = ("celery", "celery-kills", "safe-defaults")
OF_RABBITMQ = [
    case
    for case in SOAKS
    if case not in (*ON_SQLITE, *DATABASES, *ON_SERVERS, *ON_POSTGRESQL, "markdown-hostile", "neighbours")
]
ON_NODES_OF_THEIR_OWN = ("broker-restarts", "cluster-kill")


class TestOnSQLite:
    @pytest.mark.parametrize("case", ON_SQLITE)
    def test_short_form_holds(self, case: str) -> None:
        holds(case, **({"broker": "sqlite"} if case in ON_EACH_BROKER else {}))


class TestInChromium:
    def test_short_form_holds(self, chromium_installed: None) -> None:
        holds("markdown-hostile")


@pytest.mark.rabbitmq
@pytest.mark.usefixtures("rabbit_installed")
class TestOnRabbitMQ:
    @pytest.mark.parametrize("case", [*OF_ALL, *(case for case in ON_SERVERS if case in SOAKS)])
    def test_short_form_holds(self, case: str) -> None:
        holds(case, broker="rabbitmq")


@pytest.mark.postgres
@pytest.mark.usefixtures("postgres_installed")
class TestOnPostgreSQL:
    @pytest.mark.parametrize("case", [*OF_ALL, *(case for case in ON_SERVERS if case in SOAKS)])
    def test_short_form_holds(self, case: str) -> None:
        holds(case, broker="postgresql")

    @pytest.mark.parametrize("case", ON_POSTGRESQL)
    def test_short_form_without_a_choice_of_broker_holds(self, case: str) -> None:
        holds(case)

    @pytest.mark.usefixtures("pgbouncer_installed")
    @pytest.mark.parametrize("row", ["one", "three-pgbouncer"])
    def test_short_form_of_neighbours_holds(self, row: str) -> None:
        holds("neighbours", row=row)


@pytest.mark.rabbitmq
@pytest.mark.usefixtures("rabbit_installed")
class TestFaultsOfRabbitMQ:
    @pytest.mark.parametrize("case", OF_RABBITMQ)
    def test_short_form_holds(self, case: str, request: pytest.FixtureRequest) -> None:
        if case in ON_NODES_OF_THEIR_OWN:
            holds(case)
        else:
            holds(case, node=request.getfixturevalue("rabbit_node"))


class TestOnDatabases:
    @pytest.mark.parametrize(
        ("database", "broker"),
        [
            pytest.param("postgres", "sqlite", marks=[pytest.mark.postgres]),
            pytest.param("postgres", "postgresql", marks=[pytest.mark.postgres]),
            pytest.param("sqlite", "postgresql", marks=[pytest.mark.postgres]),
            ("sqlite", "sqlite"),
            pytest.param("mariadb", "sqlite", marks=[pytest.mark.mariadb]),
            pytest.param("sqlite", "rabbitmq", marks=[pytest.mark.rabbitmq]),
            pytest.param("postgres", "rabbitmq", marks=[pytest.mark.postgres, pytest.mark.rabbitmq]),
        ],
    )
    @pytest.mark.parametrize("case", DATABASES)
    def test_short_form_holds(self, case: str, database: str, broker: str, request: pytest.FixtureRequest) -> None:
        for name in {database, broker} - {"sqlite"}:
            request.getfixturevalue({"rabbitmq": "rabbit", "postgresql": "postgres"}.get(name, name) + "_installed")
        holds(case, broker=broker, database=database)


def holds(case: str, **options: object) -> None:
    if case == "deploy":
        require_program("prometheus", "prometheus")
    result: Result = module_of(case).run(short=True, **options)
    assert result.held, result.line()
