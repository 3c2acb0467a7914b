"""An SQLite file is a copy only while its original exists."""

import os
import shutil
from pathlib import Path

import pytest

from tests import forked

JOBS = """
import sqlite3

from postroom import configure, job

configure(broker="sqlite:///postroom.db", outbox="shop:connect")

def connect():
    return sqlite3.connect("shop.db")

@job
def charge(what: str) -> None:
    with open("charged", "a") as file:
        print(what, file=file)

def in_outbox(what: str) -> None:
    with connect() as connection:
        charge.with_options(connection=connection).enqueue(what)
"""
ENVIRONMENT = {"POSTROOM_APP": "shop", "PATH": os.environ["PATH"]}
WORKER = "worker", "--until-empty"


def postroom(site: Path, *words: str):
    return forked.run(["-m", "postroom", *words], site, ENVIRONMENT)


def python(site: Path, source: str) -> None:
    result = forked.run(["-c", f"from shop import *\n{source}"], site, ENVIRONMENT)
    assert result.returncode == 0, result.stderr


def charged(site: Path) -> list[str]:
    result = postroom(site, *WORKER)
    assert result.returncode == 0, result.stderr
    return (site / "charged").read_text().split()


@pytest.fixture
def production(tmp_path: Path) -> Path:
    site = tmp_path / "production"
    site.mkdir()
    (site / "shop.py").write_text(JOBS)
    (site / "charged").touch()
    postroom(site, "relay", "--create-tables")
    python(site, 'in_outbox("first")')
    assert charged(site) == ["first"]
    (site / "charged").write_text("")
    return site


@pytest.mark.medium
@pytest.mark.parametrize("discards", [False, True])
def test_a_copied_folder_starts_nothing_until_it_is_adopted(production: Path, discards: bool) -> None:
    python(production, 'charge.enqueue("queued"); in_outbox("committed")')
    staging = shutil.copytree(production, production.with_name("staging"))
    refused = postroom(staging, *WORKER)
    assert refused.returncode == 1
    assert f"a copy with work of the file {production / 'postroom.db'}" in refused.stderr
    assert "[held-back]" in postroom(staging, "check").stdout
    adopted = postroom(staging, "adopt", *["--discard"] * discards)
    assert "jobs in the outbox: 1, waiting jobs: 1" in adopted.stdout
    python(staging, 'charge.enqueue("new")')
    assert set(charged(staging)) == ({"new"} if discards else {"queued", "committed", "new"})
    assert set(charged(production)) == {"queued", "committed"}


@pytest.mark.medium
def test_the_first_write_adopts_a_copy_without_work(production: Path) -> None:
    staging = shutil.copytree(production, production.with_name("staging"))
    python(staging, 'charge.enqueue("new")')
    assert charged(staging) == ["new"]


@pytest.mark.medium
@pytest.mark.parametrize("left_behind", ["nothing", "a new file", "the same file"])
def test_a_file_that_was_moved_or_has_two_paths_is_no_copy(production: Path, left_behind: str) -> None:
    python(production, 'charge.enqueue("old")')
    moved = production.rename(production.with_name("moved"))
    if left_behind == "the same file":
        production.symlink_to(moved)
    elif left_behind == "a new file":
        production.mkdir()
        shutil.copy(moved / "shop.py", production)
        python(production, 'charge.enqueue("another")')
    assert charged(moved) == ["old"]
