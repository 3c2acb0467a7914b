"""Second declarations of a function, and jobs behind a project's own decorator."""

import sys
from importlib import import_module

import pytest

from postroom import current_job, flow, job
from postroom.core.queues.discovery import load
from postroom.errors import DeclarationError

pytestmark = pytest.mark.usefixtures("own_registry")


def test_each_declaration_of_a_function_keeps_its_calls(postroom):
    runs = []

    def query(number: int, *, pages: int = 1) -> None:
        runs.append((number * pages, current_job().queue))

    for_users = job("for_users", queue="interactive")(query)
    in_bulk = job("in_bulk", max_attempts=2)(query)
    for_users.enqueue(1)
    in_bulk.enqueue(2)
    flow("report")(lambda run: [run.step(for_users, 3), run.step(in_bulk, 4)]).enqueue()
    postroom.drain()
    assert dict(runs) == {1: "interactive", 2: "in_bulk", 3: "interactive", 4: "in_bulk"}


@pytest.fixture
def write_project(tmp_path, monkeypatch):
    """Writes two apps with a job ``cleanup``, whose decorator passes the given arguments to ``job``."""

    def write(arguments: str) -> None:
        decorator = f"def task():\n    def declare(f):\n        return job({arguments})(f)\n    return declare"
        (tmp_path / "named_base.py").write_text(f"from postroom import Queue, job\nQueue('low')\n{decorator}")
        for app in ("named_shop", "named_blog"):
            (tmp_path / app).mkdir()
            (tmp_path / app / "__init__.py").touch()
            source = "from named_base import task\n@task()\ndef cleanup(): return __name__"
            (tmp_path / app / "tasks.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)

    yield write
    for name in [name for name in sys.modules if name.startswith("named_")]:
        del sys.modules[name]


@pytest.mark.parametrize("arguments", ["", "queue='low'"], ids=["own", "shared"])
def test_a_clash_behind_a_decorator_locates_both_functions(write_project, arguments):
    write_project(arguments)
    import_module("named_shop.tasks")
    with pytest.raises(DeclarationError, match=r"named_shop/tasks.py:2 and at \S+named_blog/tasks.py:2"):
        import_module("named_blog.tasks")


def test_a_decorator_in_the_same_module_is_skipped_too():
    def task(function):
        return job("cleanup")(function)

    line = task(lambda: None).__code__.co_firstlineno
    with pytest.raises(DeclarationError, match=rf"py:{line} and at \S+py:{line + 2};"):
        task(lambda: None)


@pytest.mark.parametrize("queue", [None, "low"])
def test_a_decorator_names_jobs_after_their_modules(postroom, write_project, queue):
    write_project(f"f.__module__ + '.' + f.__name__, keep_results=60, queue={queue!r}")
    for app in ("named_shop", "named_blog"):
        cleanup = load(app).tasks.cleanup
        assert cleanup.result(cleanup.enqueue()) == f"{app}.tasks"
