"""The benchmark of PostgreSQL in its short form, without the peers. The long one: ``make bench CASE=postgresql``."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.long_runs import size

ROOT = Path(__file__).resolve().parents[2]
RUN = """
import sys
from benchmarks.speed import postgresql
print(postgresql.run(short=True, row=sys.argv[1], peers=[]).line())
"""


@pytest.mark.postgres
@pytest.mark.usefixtures("postgres_installed")
class TestEachRow:
    @pytest.mark.slow
    @pytest.mark.parametrize("row", ["publish", "open-transaction"][: size(1, 2)])
    def test_measures(self, row: str) -> None:
        """In a process of its own: the benchmark declares workers."""
        ended = subprocess.run([sys.executable, "-c", RUN, row], cwd=ROOT, capture_output=True, text=True, check=True)
        result = json.loads(ended.stdout)
        assert result["goals"]
        assert all(result["figures"][figure] > 0 for figure in result["goals"]), ended.stdout
