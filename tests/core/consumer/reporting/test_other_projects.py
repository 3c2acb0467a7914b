"""Two projects that consume the same queue are told so; a project that runs twice, from two folders, is not."""

import copy
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.forked import Process
from tests.project import Project, eventually

Run = Callable[[str, str], Process]


@pytest.fixture
def run(project: Project, tmp_path: Path) -> Iterator[Run]:
    """Starts a consumer of the project's queue, from a copy of its code in this folder and under this name."""
    running: list[Process] = []

    def start(folder: str, package: str) -> Process:
        shutil.copytree(project.folder / "shop", tmp_path / folder / package)
        other = copy.copy(project)
        other.folder = tmp_path / folder
        other.environment = {**project.environment, "POSTROOM_APP": package}
        process = other.start("process_queue", "--queue", project.invites)
        running.append(process)
        eventually(lambda: project.broker_figures(project.invites).consumers == len(running), process)
        return process

    yield start
    for process in running:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_another_project_on_the_same_queue_is_reported(project: Project, run: Run) -> None:
    project.ok("declare", project.invites)
    run("monday", "shop")
    run("tuesday", "shop")
    assert "another project" not in project.command("doctor").out
    assert project.command("check", "worker", project.invites).status == 0
    blog = run("blog", "blog")
    assert (
        f"warning  queue {project.invites}: Another project's workers use this queue" in project.command("doctor").out
    )
    result = project.command("check", "worker", project.invites)
    assert result.status == 1
    assert "[other-project]" in result.out
    eventually(lambda: "is also served by another project" in blog.written()[1], blog)
