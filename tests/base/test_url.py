"""The application's database URL as the broker's, and the masking of passwords."""

from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import PostgresDsn
from sqlalchemy import URL, make_url

from postroom import configure
from postroom.base.url import masked, split
from postroom.brokers.connect import connect
from postroom.core.runtime import runtime
from postroom.errors import SettingsError
from tests.base.isolated_settings import own_settings

__all__ = ["own_settings"]


@pytest.mark.parametrize("kind", [str, make_url, PostgresDsn])
@pytest.mark.parametrize("driver", ["", "+asyncpg", "+psycopg", "+psycopg2", "+pg8000"])
def test_a_url_of_the_application_names_the_broker(kind: Any, driver: str) -> None:
    configure(broker=kind(f"postgresql{driver}://app:secret@db1/shop?ssl=require"))
    assert runtime.settings().broker == "postgresql://app:secret@db1/shop?ssl=require"
    assert "secret@" not in repr(runtime.settings()) + runtime.broker().url


def test_a_password_may_have_any_character() -> None:
    configure(broker=URL.create("postgresql+asyncpg", "app", "a@b/c %41+?#:", "db1", database="shop"))
    assert split(runtime.settings().broker).password == "a@b/c %41+?#:"


@pytest.mark.parametrize(
    ("url", "told"),
    [
        (str(make_url("postgresql+asyncpg://app:secret@db1/shop")), "pass the URL itself"),
        ("sqlite+aiosqlite:///shop.db", "a file of its own"),
        (make_url("sqlite:///shop.db"), "a file of its own"),
        ("mysql+pymysql://app:secret@db1/shop", "cannot be the broker"),
        ("postgresql+asyncpg:app:secret@db1", "starts with"),
    ],
)
def test_an_invalid_broker_setting_is_refused(url: Any, told: str) -> None:
    configure(broker=url)
    with pytest.raises(SettingsError, match=told) as raised:
        runtime.broker()
    assert "secret" not in str(raised.value)


URLS = [
    "amqp://app:{}@mq1:5672/prod",
    "postgresql+asyncpg://me@corp.com:{}@db1/shop?ssl=true",
    "amqp://app:{0}@mq1;amqp://app:{0}@mq2",
    "DATABASE_URL='postgres://app:{}@db1/shop'",
    "redis://:{}@cache",
    "postgresql://db1:5432/shop?user=app&password={}&sslmode=require",
    "postgresql://app:other@db1/shop?sslpassword={}",
    "jdbc:postgresql://db1:5432/shop;user=app;Password={}",
    "postgresql://db1/shop?user=app;password={}",
    "amqp:app:{}",
    "postgres:/app:{}@db1",
    "//app:x{}@db1",
    "host=db1 password = '{}' user=app",
    "Server=db1;User Id=app;PWD={};Ssl Mode=Require;",
    "PGPASSWORD={} psql -h db1",
    '{{"host": "db1", "password": "{}"}}',
]
SECRET = "QZXJ"  # no message and no form contains one of these letters
PASSWORDS = st.lists(
    st.sampled_from([*SECRET, *"@:/?#&;=,'\" \n\\%[]1", "://", "password=", "amqp://", "%40", "ü"]),
    min_size=1,
    max_size=8,
).map("".join)


@pytest.mark.slow
@settings(derandomize=True, database=None, deadline=None, max_examples=300, suppress_health_check=HealthCheck)
@given(PASSWORDS, st.sampled_from([*URLS, "db1:5432:shop:app:{}", "app/x{}@db1"]))
def test_no_form_of_a_setting_shows_its_password(password: str, form: str) -> None:
    for each in URLS:
        assert set(masked(each.format(password))).isdisjoint(SECRET)
    # Without a scheme, the setting outbox could be module:function.
    for name in ("broker", "management", "history", "alerts", *(["outbox"] if "://" in form else [])):
        configure(**{name: form.format(password)}, base_dir="/srv")
        shown = ""
        try:
            shown += repr(runtime.settings()) + repr(runtime.settings().history_options)
            if name == "broker":
                shown += connect(runtime.settings().broker).url  # this opens no connection
        except SettingsError as error:
            shown += str(error)
        assert set(shown.replace("SQL", "").replace("RabbitMQ", "")).isdisjoint(SECRET), shown


def test_a_password_after_a_semicolon_is_hidden() -> None:
    assert masked("postgresql://app;secret@db1/shop") == "postgresql://app;***@db1/shop"
    assert masked("amqp://app;se:cret@mq1") == "amqp://app;***@mq1"
