"""Sentry gets the application's variables and parameters, but none of Postroom's secrets and payloads."""

import json
import os
import socket
import subprocess
import sys

import pytest
from cryptography.fernet import Fernet

pytestmark = pytest.mark.slow

MARKER = "blue-teapot-7"
OWN_MARKER = "green-kettle-42"

SENTRY = """
import json, os, sentry_sdk
from sentry_sdk.transport import Transport

class Printer(Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            print(json.dumps({"item": item.type, **item.payload.json}))

def start(*integrations):
    sentry_sdk.init(
        transport=Printer(), integrations=integrations, auto_enabling_integrations=False, traces_sample_rate=1.0
    )

def report_failure(function):
    try:
        function()
    except Exception:
        sentry_sdk.capture_exception()
"""

JOB = """
from postroom import job

@job
def receipt(text: str) -> None: ...
"""


@pytest.fixture
def sent(tmp_path):
    """Returns a function that runs a program, and returns the items of the envelopes that its SDK has sent."""

    def run(program, *arguments, **variables):
        (tmp_path / "shop.py").write_text(program)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")}
        environment |= {"MARKER": MARKER, "OWN_MARKER": OWN_MARKER, "POSTROOM_BROKER": "sqlite:///queues.db"}
        result = subprocess.run(
            [sys.executable, "-c", "import shop", *arguments],
            cwd=tmp_path,
            env=environment | variables,
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert result.returncode == 0, result.stderr
        return [json.loads(line) for line in result.stdout.splitlines()]

    return run


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def reports_among(items):
    return [item for item in items if item["item"] == "event"]


def packages_of(report):
    exceptions = report["exception"]["values"]
    frames = [frame for exception in exceptions for frame in exception.get("stacktrace", {}).get("frames", [])]
    return {frame["module"].partition(".")[0] for frame in frames}


@pytest.mark.parametrize(
    ("imports", "url"),
    [
        pytest.param(SENTRY + JOB, "postgresql://shop@127.0.0.1:{port}/shop", id="postgresql-file"),
        pytest.param(JOB + SENTRY, "postgresql://shop:{password}@127.0.0.1:{port}/shop", id="postgresql-url"),
        pytest.param(JOB + SENTRY, "amqp://shop@127.0.0.1:{port}", id="rabbitmq-file"),
        pytest.param(SENTRY + JOB, "amqp://shop:{password}@127.0.0.1:{port}", id="rabbitmq-url"),
    ],
)
def test_a_failed_enqueue_reveals_neither_the_password_nor_the_payload(sent, tmp_path, closed_port, imports, url):
    (tmp_path / "secrets").write_text(MARKER)
    secrets = {} if "{password}" in url else {"POSTROOM_SECRETS": "secrets"}
    url = url.format(port=closed_port, password=MARKER)
    program = 'start(); report_failure(lambda: receipt.enqueue(os.environ["MARKER"]))'
    items = sent(imports + program, f"--broker={url}", POSTROOM_BROKER=url, POSTROOM_PUBLISH_TIMEOUT="0.5", **secrets)
    (report,) = reports_among(items)
    assert report["exception"]["values"][-1]["type"] == "NotPublished"
    assert f"127.0.0.1:{closed_port}" in report["extra"]["sys.argv"][-1]
    assert MARKER not in str(items)


def test_a_wrong_secrets_file_is_not_revealed(sent, tmp_path, closed_port):
    (tmp_path / "secrets").write_text(f"[secrets]\nother_password = {MARKER}\n")
    program = SENTRY + JOB + 'start(); report_failure(lambda: receipt.enqueue(""))'
    items = sent(program, POSTROOM_BROKER=f"amqp://127.0.0.1:{closed_port}", POSTROOM_SECRETS="secrets")
    assert "has no rabbitmq_password" in str(items)
    assert MARKER not in str(items)


def test_a_wrong_encryption_key_is_not_revealed_by_the_first_enqueue(sent):
    program = """
from postroom import Secret, job

@job
def sign_up(password: Secret) -> None: ...

start()
report_failure(lambda: sign_up.enqueue(Secret("x")))
"""
    items = sent(SENTRY + program, POSTROOM_ENCRYPTION_KEYS=MARKER)
    assert "must be Fernet keys" in str(items)
    assert MARKER not in str(items)


def test_the_stack_of_a_message_has_only_the_variables_of_the_application(sent):
    program = """
from postroom import around_publish

@around_publish
def warn(*arguments):
    del arguments
    own = os.environ["OWN_MARKER"]
    sentry_sdk.capture_message("an enqueue")
    yield

start()
receipt.enqueue(os.environ["MARKER"])
"""
    (report,) = reports_among(sent(SENTRY + JOB + program))
    innermost_frame = report["threads"]["values"][0]["stacktrace"]["frames"][-1]
    assert (innermost_frame["function"], innermost_frame["vars"]) == ("warn", {"own": repr(OWN_MARKER)})
    assert MARKER not in str(report)


def test_django_records_the_parameters_only_of_the_applications_statements(sent):
    program = """
import django
from django.conf import settings
from sentry_sdk.integrations.django import DjangoIntegration

settings.configure(
    SECRET_KEY="x",
    INSTALLED_APPS=["postroom.django", "postroom.processors.email"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
)
start(DjangoIntegration())
django.setup()
from django.core.management import call_command
from django.db import connection, transaction
from postroom.processors.email.models import Unsubscribed

call_command("migrate", verbosity=0)
with transaction.atomic():
    receipt.enqueue(os.environ["MARKER"])
    Unsubscribed.objects.filter(address=os.environ["MARKER"]).exists()
    connection.cursor().execute("SELECT %s", [os.environ["OWN_MARKER"]])
    connection.cursor().execute("DROP TABLE postroom_outbox")
    report_failure(lambda: receipt.enqueue(os.environ["MARKER"]))
    transaction.set_rollback(True)
sentry_sdk.flush()
"""
    items = sent(SENTRY + JOB + program)
    (report,) = reports_among(items)
    assert "django" in packages_of(report)
    for recorded in (report["breadcrumbs"], [item for item in items if item["item"] == "span"]):
        assert "INSERT INTO postroom_outbox" in str(recorded)
        assert 'FROM "email_unsubscribed"' in str(recorded)
    assert OWN_MARKER in str(report["breadcrumbs"])
    assert MARKER not in str(items)


def test_sqlalchemy_records_and_quotes_the_parameters_only_of_the_applications_statements(sent):
    program = """
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from sqlalchemy import create_engine, text

start(SqlalchemyIntegration())
with create_engine("sqlite:///shop.db").connect() as connection:  # It has no tables.
    report_failure(lambda: receipt.with_options(connection=connection).enqueue(os.environ["MARKER"]))
    report_failure(lambda: connection.execute(text("SELECT :own FROM orders"), {"own": os.environ["OWN_MARKER"]}))
sentry_sdk.flush()
"""
    items = sent(SENTRY + JOB + program)
    failed_enqueue, failed_query = reports_among(items)
    assert "[SQL: INSERT INTO postroom_outbox" in str(failed_enqueue["exception"])
    assert MARKER not in str(items)
    own_error = failed_query["exception"]["values"][-1]
    assert OWN_MARKER in own_error["value"]
    assert OWN_MARKER in str(own_error["stacktrace"]["frames"][-1]["vars"])
    assert OWN_MARKER in str(failed_query["breadcrumbs"])


def test_the_sdk_is_not_imported_for_an_application_that_does_not_use_it(sent):
    assert sent(JOB + 'import sys; receipt.enqueue(""); print(int("sentry_sdk" in sys.modules))') == [0]


def test_asyncpg_records_the_parameters_only_of_the_applications_statements(sent, postgres_server):
    program = """
import asyncio, asyncpg
from sentry_sdk.integrations.asyncpg import AsyncPGIntegration

async def main():
    connection = await asyncpg.connect(os.environ["DATABASE"])  # It has no tables.
    await connection.execute("SELECT $1::text", os.environ["OWN_MARKER"])
    async with connection.transaction():
        await receipt.with_options(connection=connection).aenqueue(os.environ["MARKER"])

start(AsyncPGIntegration())
async def report():
    try:
        await main()
    except Exception:
        sentry_sdk.capture_exception()

asyncio.run(report())
sentry_sdk.flush()
"""
    items = sent(SENTRY + JOB + program, DATABASE=postgres_server.address("postgres"))
    (report,) = reports_among(items)
    assert "INSERT INTO postroom_outbox" in str(report["breadcrumbs"])
    assert OWN_MARKER in str(report["breadcrumbs"])
    assert MARKER not in str(items)


@pytest.mark.parametrize("max_value_length", [None, 40])
def test_a_jobs_secret_is_masked_in_each_part_of_a_report(sent, max_value_length):
    program = f"""{SENTRY}
from postroom import Secret, job

sentry_sdk.init(transport=Printer(), auto_enabling_integrations=False, max_value_length={max_value_length})

@job(max_attempts=1)
def sync(token: Secret) -> None:
    url = "https://example.com/a?key=" + token.get_secret_value() + "&shop=7"
    sentry_sdk.add_breadcrumb(message=url, data={{"url": url}})
    sentry_sdk.set_context("shop", {{"url": url}})
    sentry_sdk.set_extra("error", ValueError(url))
    sentry_sdk.set_tag("url", url)
    sentry_sdk.capture_message(url)
    raise ValueError(url)
"""
    worker = """
import sys
if sys.argv[1:] == ["start"]:
    import subprocess
    sync.enqueue(os.environ["MARKER"])
    subprocess.run([sys.executable, "-m", "postroom", "worker", "--app", "shop", "--until-empty"])
"""
    items = sent(program + worker, "start", POSTROOM_ENCRYPTION_KEYS=Fernet.generate_key().decode())
    message, failure = (item for item in items if item["item"] == "event")
    assert MARKER[:6] not in json.dumps(items)
    assert message["message"].startswith("https://example.com/a?key=**********")
    if max_value_length is None:
        assert failure["exception"]["values"][-1]["stacktrace"]["frames"][-1]["vars"]["url"].endswith("*&shop=7'")
