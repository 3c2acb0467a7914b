"""An application that creates its engine in a lifespan."""

import os
from collections.abc import Iterator

from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from postroom import assign_queue, lifespan
from postroom.sqlalchemy import bind, current_session

from .acts import Act, folder, note

if os.environ.get("BINDS_AT_IMPORT"):
    bind(sessionmaker())


@lifespan
def database() -> Iterator[None]:
    bind(create_engine(f"sqlite:///{folder()}/shop.db"))
    yield


@assign_queue("points", once=True)
def add_points(event: Act) -> None:
    note("end", n=current_session().scalar(text("SELECT :n"), event))
