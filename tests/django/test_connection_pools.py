"""A consumer warns if an executor runs more events at a time than Django's pool has connections."""

import os
import subprocess
import sys

import pytest

from postroom.base.wire.message import new_id
from testbed.waiting import TIMEOUT

WORKERS = """
from postroom import assign_queue

def plain(event: int) -> None: ...
async def on_loop(event: int) -> None: ...
assign_queue("many", concurrency=5)(plain)
assign_queue("awaited")(on_loop)
"""


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize(
    ("pool", "flags", "warning"),
    [
        (True, [], "5 jobs of many at a time, but Django's pool for the database 'default' has at most 4"),
        ({"min_size": 1, "max_size": 5}, [], None),
        ({"min_size": 3}, ["--processes=1", "--threads=3"], "up to 4 jobs of many, awaited at a time"),
    ],
)
def test_only_a_pool_that_is_too_small_gets_a_warning(tmp_path, postgres_server, pool, flags, warning):
    psycopg = pytest.importorskip("psycopg")
    pytest.importorskip("psycopg_pool")
    postgres_server.create(name := f"t{new_id().lower()}")
    address = psycopg.conninfo.conninfo_to_dict(postgres_server.address(name))
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": {"pool": pool}}
    database |= {key.upper(): value for key, value in address.items()}
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "workers.py").write_text(WORKERS)
    (tmp_path / "manage.py").write_text("from django.core import management\nmanagement.execute_from_command_line()")
    (tmp_path / "settings.py").write_text(
        f"INSTALLED_APPS = ['postroom.django', 'shop']\nDATABASES = {{'default': {database}}}\n"
        f"POSTROOM = {{'BROKER': 'sqlite:///{tmp_path}/postroom.db'}}"
    )
    command = [
        sys.executable,
        "manage.py",
        "process_queue",
        "--queue=many",
        "--queue=awaited",
        "--until-empty",
        *flags,
    ]
    env = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
    try:
        result = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=TIMEOUT)
    finally:
        postgres_server.drop(name)
    assert result.returncode == 0, result.stderr
    lines = [line for line in result.stderr.splitlines() if "Django's pool" in line]
    assert [warning in line for line in lines] == [True] * (warning is not None), result.stderr
