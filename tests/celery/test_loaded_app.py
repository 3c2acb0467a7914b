"""Which application publishes in a process that has not imported the one that the setting names."""

import pytest

from testbed.waiting import TIMEOUT

from .without_redis import Site

FACTORY = """
import sys
from concurrent.futures import ThreadPoolExecutor
from celery import Celery

app = Celery("web", broker="postroom://")
{setup}
with ThreadPoolExecutor() as pool:
    pool.submit(app.send_task, "tasks.same", [1]).result()
    pool.submit(app.control.ping).result()
print("tasks" in sys.modules)
"""


@pytest.mark.medium
@pytest.mark.parametrize(
    ("setup", "imported"),
    [("app.set_default()", False), ("@app.task\ndef own(): pass", False), ("", True)],
    ids=["the default application", "an application with tasks", "a bare client"],
)
def test_the_named_application_is_imported_only_for_a_bare_client(site: Site, setup: str, imported: bool) -> None:
    site.write()
    (site.folder / "web.py").write_text(FACTORY.format(setup=setup))
    output, errors = site.start("web").communicate(TIMEOUT)
    assert output.strip() == str(imported), errors
