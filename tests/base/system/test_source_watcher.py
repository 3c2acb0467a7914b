"""Tests which file changes trigger ``--reload``."""

import asyncio

from postroom.base.system.source_watcher import SourceWatcher
from testbed.waiting import TIMEOUT


def test_a_folder_that_appears_with_its_files_counts_as_saved(tmp_path):
    for name in ("shop", "billing"):
        (tmp_path / name).mkdir()
    (tmp_path / "billing/jobs.py").touch()

    async def watch():
        watcher = SourceWatcher()
        watcher.add([str(tmp_path / "shop")])
        await asyncio.sleep(0)  # Its task begins to watch.
        (tmp_path / "billing").rename(tmp_path / "shop/billing")
        try:
            await asyncio.wait_for(watcher.wait_for_save(), TIMEOUT)
        finally:
            watcher.close()

    asyncio.run(watch())
