"""Two empty jobs, of which one has the options in the variable OPTIONS."""

import json
import os

from postroom import job
from testbed.apps.record import folder, record

OPTIONS = json.loads(os.environ["OPTIONS"])

if OPTIONS.get("once"):
    from sqlalchemy import create_engine
    from sqlalchemy.orm import sessionmaker

    from postroom.sqlalchemy import bind

    _broker = os.environ["POSTROOM_BROKER"]
    _url = _broker if _broker.startswith("postgresql:") else f"sqlite:///{folder()}/shop.db"
    bind(sessionmaker(create_engine(_url.replace("postgresql:", "postgresql+psycopg:"))))


@job
def plain(number: int, customer: int) -> int:
    record(str(number))
    return number


@job(**OPTIONS)
def with_option(number: int, customer: int) -> int:
    record(str(number))
    return number
