"""An unknown name makes the application be imported, once, and every thread that asks meanwhile waits for that."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom.core.queues import discovery, registry
from postroom.core.queues.queue import Queue
from postroom.core.runtime import runtime
from postroom.errors import UnknownQueue
from testbed.waiting import TIMEOUT


@pytest.fixture(autouse=True)
def _registry() -> Iterator[None]:
    kept = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(kept)


def test_a_thread_that_asks_during_the_import_gets_the_queue_too() -> None:
    importing, go_on = threading.Event(), threading.Event()
    imports = []

    def load() -> None:
        with pytest.raises(UnknownQueue):
            registry.find_queue("that-nobody-declares")
        importing.set()
        assert go_on.wait(TIMEOUT)
        imports.append(Queue("late-one"))

    runtime.current().registry.find_handlers_with(load)
    queue_names: list[str] = []

    def ask() -> None:
        queue_names.append(registry.find_queue("late-one").name)

    first, second = threading.Thread(target=ask), threading.Thread(target=ask)
    first.start()
    assert importing.wait(TIMEOUT)
    second.start()
    go_on.set()
    first.join(TIMEOUT)
    second.join(TIMEOUT)
    assert queue_names == ["late-one", "late-one"]
    assert len(imports) == 1


def test_outside_django_too_an_unknown_name_imports_the_application_of_the_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "late_shop").mkdir()
    (tmp_path / "late_shop" / "__init__.py").write_text("")
    (tmp_path / "late_shop" / "workers.py").write_text("from postroom import Queue\nQueue('late-orders')\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setenv("POSTROOM_APP", "late_shop")
    runtime.current().registry.find_handlers_with(discovery.load_configured)
    assert registry.find_queue("late-orders").name == "late-orders"
