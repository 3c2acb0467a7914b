"""Which secrets are masked for a job, and what its log's handlers get. ``tests/test_secret_markers.py`` searches
everything that real workers leave behind."""

import logging
from concurrent.futures import ThreadPoolExecutor
from traceback import format_exception

import pytest
from cryptography.fernet import Fernet

from postroom import Secret, job
from postroom.base.masking import MASK, job_secrets

pytestmark = pytest.mark.usefixtures("own_registry")

PLAIN = "blue-teapot-7"
log = logging.getLogger("shop")


@pytest.fixture(autouse=True)
def key(monkeypatch):
    monkeypatch.setenv("POSTROOM_ENCRYPTION_KEYS", Fernet.generate_key().decode())


def test_one_jobs_secret_does_not_change_the_log_of_another(postroom, caplog):
    @job
    def sync(token: Secret | None) -> None:
        log.warning("%s is taken", PLAIN)

    sync.enqueue(PLAIN)
    sync.enqueue(None)
    postroom.drain()
    assert caplog.messages == [f"{MASK} is taken", f"{PLAIN} is taken"]


def test_a_thread_without_the_jobs_context_logs_no_secret(postroom, caplog):
    @job
    def sync(token: Secret) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(log.warning, "%s is wrong", PLAIN)

    sync.enqueue(PLAIN)
    postroom.drain()
    assert caplog.messages == [f"{MASK} is wrong"]


def test_a_record_keeps_its_structure(postroom, caplog):
    harmless = ValueError("sold out")

    @job
    def sync(token: Secret) -> None:
        log.warning("shop %d", 7, exc_info=harmless)
        log.warning({"event": "refused", "urls": [f"/{PLAIN}"], "shop": 7})

    sync.enqueue(PLAIN)
    postroom.drain()
    untouched, structured = caplog.records
    assert (untouched.msg, untouched.args, untouched.exc_info[1]) == ("shop %d", (7,), harmless)
    assert structured.msg == {"event": "refused", "urls": [f"/{MASK}"], "shop": 7}


def test_a_handler_that_formats_the_exception_itself_gets_the_same_traceback_masked(postroom, caplog):
    originals = []

    @job
    def sync(token: Secret) -> None:
        member = KeyError(PLAIN)
        member.add_note(f"with {PLAIN}")
        try:
            raise ExceptionGroup(f"all of {PLAIN}", [member]) from OSError(2, "missing", PLAIN)
        except ExceptionGroup as error:
            log.exception("failed")
            originals.append("".join(format_exception(error)))

    sync.enqueue(PLAIN)
    postroom.drain()
    (record,) = caplog.records
    assert originals[0].count(PLAIN) == 4  # The job's own exception is not changed.
    assert "".join(format_exception(record.exc_info[1])) == originals[0].replace(PLAIN, MASK)


def test_the_first_and_the_latest_of_very_many_secrets_are_masked(postroom, caplog):
    count = job_secrets.MAX_FIRST + job_secrets.MAX_LATEST

    @job
    def sync(token: Secret) -> None:
        for number in range(count):
            Secret(f"<{number}>").get_secret_value()
        log.warning("%s <%d> <%d>", PLAIN, job_secrets.MAX_FIRST - 1, count - 1)

    sync.enqueue(PLAIN)
    postroom.drain()
    assert caplog.messages == [f"{MASK} <{job_secrets.MAX_FIRST - 1}> {MASK}"]
