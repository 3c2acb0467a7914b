"""Wagtail's newest release, as ``wagtail start`` makes a project, runs its tasks on Postroom.

Pages and images are published and deleted at once, before a worker runs, so their tasks find nothing. Then pages are
published and edited while the consumer is killed. Held if there is no dead letter, if a rebuild of Wagtail's indexes
changes nothing, and if no deleted image has left its file. It needs PyPI.

While the worker runs, no page is deleted: Wagtail reads a page and writes its index entry in two transactions, so an
entry would remain of a page that is deleted in between, whatever runs the task.
"""

import json
import subprocess
import sys
from functools import cached_property

from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, kill, scene, until
from testbed.waiting import TIMEOUT

LONGEST = 600.0  # seconds for each step: pip needs the network, and migrations many writes
START = "import sys; from wagtail.bin.wagtail import main; sys.argv[1:] = ['start', 'site_', sys.argv[1]]; main()"
LIST_QUEUES = (
    "import django; django.setup(); from postroom.extend import current; registry = current().registry; "
    "registry.import_handlers(); print(*registry.queues)"
)


def run(short: bool = False, broker: str = "sqlite") -> Result:
    """60 pages that are deleted at once, and 120 others; 5 and 10 in the short form."""
    result = Result(f"wagtail-{broker}")
    with scene(broker) as here:
        _Soak(here, result).run(5 if short else 60)
    return result


class _Soak:
    def __init__(self, here: Scene, result: Result) -> None:
        self._here = here
        self._result = result
        self._packages, self._site = here.folder / "packages", here.folder / "site"
        self._site.mkdir()
        self._environment = {
            "DJANGO_SETTINGS_MODULE": "soaks.apps.wagtail_settings",
            "PYTHONPATH": f"{self._packages}:{self._site}:{ROOT}/src:{ROOT}",
        }

    def run(self, pages: int) -> None:
        here, result = self._here, self._result
        self._do("-m", "pip", "install", "--quiet", "--target", str(self._packages), "wagtail")
        (installed,) = self._packages.glob("wagtail-*.dist-info")
        result.note(release=installed.name.removeprefix("wagtail-").removesuffix(".dist-info"))
        progress(f"Wagtail {result.figures['release']} is installed")
        self._do("-c", START, str(self._site))
        self._do("-m", "django", "migrate", "-v0")
        self._do("-m", "django", "update_index", "-v0")
        self._edit("delete", pages)
        progress("pages are deleted")
        worker = self._worker()
        self._edit("edit", pages)
        kill(worker.pid)
        worker.wait(TIMEOUT)
        worker = self._worker()
        self._edit("edit", pages)
        progress("pages are edited")
        result.at_most("unfinished", not until(self._done, LONGEST), 0)
        (status,) = here.stop([worker])
        result.at_most("bad_exits", status != 0, 0)
        result.at_most("dead_letters", sum(here.broker().figures(queue).dead for queue in self._queues), 0)
        result.at_least("dropped", here.log().count("DoesNotExist: HomePage matching query does not exist."), 1)
        compared = json.loads(self._edit("compare"))
        result.at_least("index_entries", compared["entries"], 2 * pages)
        result.at_most("wrong_entries", len(compared["wrong"]), 0)
        result.at_most("files_of_deleted_images", len(compared["files"]), 0)
        if not result.held:
            progress(f"{compared}\n{here.log()[-6000:]}")

    def _worker(self) -> subprocess.Popen[bytes]:
        return self._here.start("-m", "postroom", "worker", "--app", "django", "--all", **self._environment)

    @cached_property
    def _queues(self) -> list[str]:
        return self._do("-c", LIST_QUEUES).split()

    def _done(self) -> bool:
        figures = [self._here.broker().figures(queue) for queue in self._queues]
        return not any(each.ready or each.in_hand or each.delayed for each in figures)

    def _edit(self, what: str, *count: int) -> str:
        return self._do("-m", "soaks.apps.wagtail_editor", what, *map(str, count))

    def _do(self, *arguments: str) -> str:
        ended = subprocess.run(
            [sys.executable, *arguments],
            cwd=self._site,
            env=self._here.environment(**self._environment),
            capture_output=True,
            text=True,
            timeout=LONGEST,
        )
        if ended.returncode != 0:
            raise RuntimeError(f"{' '.join(arguments)} failed:\n{ended.stdout[-2000:]}{ended.stderr[-4000:]}")
        return ended.stdout
