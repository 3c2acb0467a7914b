"""Executors import only the modules that their workers need, so that they start quickly."""

import subprocess
import sys

import pytest


@pytest.mark.medium
def test_only_async_workers_need_asyncio() -> None:
    code = "import sys, postroom.core.executor.executor; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    assert not {"asyncio", "ssl", "hashlib", "subprocess", "tempfile"}.intersection(done.stdout.split())
