"""A consumer warns if an executor runs more events at a time than a bound engine's pool has connections."""

import pytest

from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage

APP = """
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from postroom import assign_queue
from postroom.sqlalchemy import bind

def plain(event: int) -> None: ...
async def on_loop(event: int) -> None: ...
blocking, awaited = "sqlite:///{folder}/shop.db", "sqlite+aiosqlite:///{folder}/shop.db"
{engines}
assign_queue("first")(plain)
assign_queue("second")(plain)
assign_queue("many", concurrency=10)(plain)
for name in "abc":
    assign_queue(name, concurrency=2)(on_loop)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engines", "flags", "warnings"),
    [
        ("bind(create_engine(blocking))", [], []),
        ("bind(create_engine(blocking, poolclass=NullPool))", [], []),
        ("bind(create_engine(blocking, pool_size=2, max_overflow=0))", [], ["up to 10 jobs of many at a time"]),
        ("bind(create_engine(blocking, pool_size=2))", ["--processes=1", "--threads=2"], []),
        (
            "bind(create_engine(blocking, pool_size=2, max_overflow=0))",
            ["--processes=1", "--threads=4"],
            ["up to 4 jobs of first, many, second at a time"],
        ),
        (
            "bind(create_engine(blocking), create_async_engine(awaited, pool_size=2))",
            [],
            ["up to 6 jobs of a, b, c at a time, but the pool of SQLAlchemy's async engine has pool_size=2"],
        ),
    ],
)
def test_only_a_pool_that_is_too_small_gets_a_warning(tmp_path, engines, flags, warnings):
    (tmp_path / "shop.py").write_text(APP.format(folder=tmp_path, engines=engines))
    stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    script = f"import sys; sys.path.append({str(tmp_path)!r}); from postroom.cli.main import main; sys.exit(main())"
    try:
        consumer = stage.start("-c", script, "process_queue", "--app=shop", "--all", "--until-empty", *flags)
        assert consumer.wait(TIMEOUT) == 0, stage.log()
    finally:
        stage.end()
    lines = [line for line in stage.log().splitlines() if "pool_size" in line]
    assert len(lines) == len(warnings), stage.log()
    assert all(warning in line for warning, line in zip(warnings, lines, strict=True)), stage.log()
