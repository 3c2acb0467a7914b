"""The forms in which an application can be named."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom import configure
from postroom.errors import DeclarationError
from postroom.queues import discovery

SOURCE = """
calls = []
def create_app(name="default"):
    calls.append(name)
def needs_settings(settings): ...
class Application:
    def __call__(self):
        calls.append("the application")
app = Application()
"""


@pytest.fixture(autouse=True)
def _application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "kiosk").mkdir()
    (tmp_path / "kiosk/__init__.py").write_text(SOURCE)
    (tmp_path / "kiosk/workers.py").write_text("import kiosk; kiosk.calls.append('workers')")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in ("kiosk", "kiosk.workers"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("app", "calls"),
    [
        ("kiosk", []),
        ("kiosk:app", []),
        ("kiosk:create_app", ["default"]),
        ("kiosk:create_app()", ["default"]),
        ("kiosk:create_app(name='live')", ["live"]),
    ],
)
def test_a_factory_is_called_once_before_the_workers_are_imported(app: str, calls: list[str]) -> None:
    discovery.load(app)
    assert discovery.load(app).calls == [*calls, "workers"]


def test_a_web_process_or_a_test_does_not_call_the_factory_again() -> None:
    configure(app="kiosk:create_app")
    discovery.load_configured()
    assert sys.modules["kiosk"].calls == ["workers"]


@pytest.mark.parametrize(
    ("app", "why"),
    [
        ("kiosk:create_ap", "module 'kiosk' has no 'create_ap'; did you mean 'create_app'"),
        ("kiosk:needs_settings", "cannot be called as a factory: missing a required argument: 'settings'"),
        ("kiosk:create_app(live)", "is not a call with literal arguments"),
        ("kiosk:create_app(", "is not a call with literal arguments"),
        ("kiosk.py:app", "did you mean 'kiosk:app'"),
        (":app", "there is no module ''"),
    ],
)
def test_mistakes(app: str, why: str) -> None:
    with pytest.raises(DeclarationError, match=why):
        discovery.load(app)
