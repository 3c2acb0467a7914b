"""The conformance suite of the application's database, with SQLAlchemy."""

from collections.abc import Iterator

import pytest

from tests.core.runtime.database_conformance import *  # noqa: F403
from tests.sqlalchemy.ledger import DRIVERS, Ledger, ledger_on, servers  # noqa: F401


@pytest.fixture(autouse=True, params=DRIVERS)
def app(request: pytest.FixtureRequest) -> Iterator[Ledger]:
    yield from ledger_on(request)
