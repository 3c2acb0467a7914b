"""Jobs that are delayed, rescheduled and asked about. Their results are in the application's database."""

from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from postroom import job
from postroom.sqlalchemy import bind
from testbed.apps.record import folder

bind(sessionmaker(create_engine(f"sqlite:///{folder()}/shop.db")))


@job
def remind(customer: int) -> None:
    pass


@job
def end_trial(customer: int) -> None:
    pass


@job(keep_results=600)
def double(number: int) -> int:
    return 2 * number
