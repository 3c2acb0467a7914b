"""The application's database URL as the broker's."""

from collections.abc import Iterator
from typing import Any

import pytest
from pydantic import PostgresDsn
from sqlalchemy import URL, make_url

from postroom import configure
from postroom.errors import SettingsError
from postroom.runtime import runtime
from postroom.url import split


@pytest.fixture(autouse=True)
def own_settings(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv("POSTROOM_BROKER", raising=False)
    previous = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(previous)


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
def test_what_cannot_be_the_broker_is_refused(url: Any, told: str) -> None:
    configure(broker=url)
    with pytest.raises(SettingsError, match=told) as raised:
        runtime.broker()
    assert "secret" not in str(raised.value)
