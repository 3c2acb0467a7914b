"""An application whose code a test replaces while its work stays stored."""

import json
from textwrap import dedent
from typing import Any

from tests import forked
from tests.project import Project

HEADER = """
from pathlib import Path
from postroom import *

def record(text: str) -> str:
    with Path("effects").open("a") as file:
        file.write(text + "\\n")
    return text
"""


class Releases:
    """Writes the module ``shop.jobs``, and runs code and commands with it."""

    def __init__(self, project: Project) -> None:
        self.project = project
        project.environment["PYTHONDONTWRITEBYTECODE"] = "1"
        for module in ("queues.py", "workers.py"):
            (project.folder / "shop" / module).unlink()

    def write(self, code: str) -> None:
        (self.project.folder / "shop/jobs.py").write_text(HEADER + dedent(code))

    def run(self, code: str) -> None:
        program = "from shop.jobs import *\n" + dedent(code)
        done = forked.run(["-c", program], self.project.folder, self.project.environment)
        assert done.returncode == 0, done.stderr

    def work(self) -> None:
        result = self.project.command("worker", "--until-empty")
        assert result.status == 0, result

    def effects(self) -> list[str]:
        file = self.project.folder / "effects"
        return file.read_text().splitlines() if file.exists() else []

    def check(self, *names: str) -> dict[str, Any]:
        """Returns the JSON of ``postroom check deploy``, after comparing its level with the exit status."""
        result = self.project.command("check", "deploy", *names, "--json")
        assert result.out, result
        report: dict[str, Any] = json.loads(result.out)
        assert result.status == ["OK", "WARNING", "CRITICAL", "UNKNOWN"].index(report["level"]), result
        return report


def summary(report: dict[str, Any]) -> set[tuple[str, str, str, int]]:
    """Returns the job, the fault, the kind of work and the count of each finding."""
    return {(each["job"], each["fault"], each["work"], each["count"]) for each in report["findings"]}
