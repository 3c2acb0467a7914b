"""Jobs with output, secrets and schedules, for tests with real consumers."""

import os
import signal
import time
from pathlib import Path

import sentry_sdk
import sqlalchemy
from pydantic import BaseModel, SecretStr
from sentry_sdk.transport import Transport
from sqlalchemy.orm import sessionmaker

from postroom import Run, Schedules, Secret, current_event, flow, job, write_output
from postroom.sqlalchemy import bind

FOLDER = Path(os.environ["STAGE_FOLDER"])
Session = sessionmaker(sqlalchemy.create_engine(f"sqlite:///{FOLDER}/shop.db", connect_args={"timeout": 60}))
bind(Session)  # On RabbitMQ, this database has the table of results.
schedules = Schedules()


def note(name: str, line: str) -> None:
    with (FOLDER / name).open("a") as file:
        file.write(f"{line}\n")


class ToFile(Transport):
    def capture_envelope(self, envelope) -> None:
        note("sentry", envelope.serialize().decode())


if os.environ.get("SAAS_SENTRY"):
    sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=ToFile, auto_enabling_integrations=False)


def wait_for_gate() -> None:
    while not (FOLDER / "gate").exists():
        time.sleep(0.02)


@job(keep_results=600, backoff=0)
def answer(words: list[str], crashes: bool = False) -> None:
    is_first = not (FOLDER / "crashed").exists()
    write_output("wrong" if crashes and is_first else words[0])
    wait_for_gate()
    if crashes and is_first:
        note("crashed", "")
        os.kill(os.getpid(), signal.SIGKILL)
    for word in words[1:]:
        write_output(word)


@job(keep_results=600)
async def count(until: int) -> None:
    for number in range(until):
        write_output(number)


@job
def report(customer: int) -> None:
    note("reports", f"{customer} {current_event().id}")


class Account(BaseModel):
    email: str
    password: SecretStr


@job(keep_results=600, keep_details=True, search_by="account.email", max_attempts=2, backoff=0)
def sign_up(account: Account, token: Secret, fails: int) -> Account:
    print("signing up", account, token)
    if current_event().attempt <= fails and not (FOLDER / "gate").exists():
        raise ValueError(f"no luck for {account!r} with {token}")
    write_output(token)
    note("lengths", f"{len(account.password.get_secret_value())} {len(token.get_secret_value())}")
    return account


def copy(account: Account) -> Account:
    return account


@flow(keep_details=True)
def onboard(run: Run, account: Account) -> None:
    (copied,) = run.each(copy, [run.step(copy, account)])
    note("lengths", f"{len(copied.password.get_secret_value())} flow")
    run.wait_for("never")
