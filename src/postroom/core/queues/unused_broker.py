"""Detects a process that uses the default SQLite file only because the application's ``configure`` has not run.

That happens if the call is in an app factory, or in a module that only the web server imports. The web server then
publishes to a broker from which nobody consumes.
"""

import ast
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from postroom.base.settings import DJANGO, Settings


def warning(current: Settings) -> str:
    """Returns a warning if no setting names the broker, but the source of the imported application does. Otherwise
    returns an empty string."""
    if current.sources["broker"] != "default" or current.app is None or current.app == DJANGO:
        return ""
    app_module = current.app.partition(":")[0]
    for file in _source_files(app_module.partition(".")[0]):
        for line, function in _calls_with_a_broker(file):
            advice = "Call"
            if function:
                advice = f"If {function} is an app factory, start with --app {app_module}:{function}. Otherwise call"
            return (
                f"THIS MAY BE THE WRONG BROKER: this process uses the default, {current.broker}, because the call "
                f"of configure in {file}, line {line}, has not run. Jobs that are enqueued in the broker named "
                f"there will not arrive here. {advice} configure in a module that --app imports, or set "
                "POSTROOM_BROKER"
            )
    return ""


def _source_files(name: str) -> list[Path]:
    """Returns the files of a top-level package, or those beside a top-level module, without tests."""
    module = sys.modules.get(name)
    files = [file for folder in getattr(module, "__path__", ()) for file in Path(folder).rglob("*.py")]
    if not files and (module_file := getattr(module, "__file__", None)):
        files = list(Path(module_file).parent.glob("*.py"))
    return sorted(file for file in files if not file.name.startswith(("test_", "tests.", "conftest.")))


def _calls_with_a_broker(file: Path) -> Iterator[tuple[int, str]]:
    """Yields the line of each call of ``configure`` that may name a broker, and the top-level function around it."""
    with suppress(OSError, SyntaxError, ValueError):
        source = file.read_bytes()
        if b"postroom" not in source or b"configure(" not in source:
            return
        for statement in ast.parse(source).body:
            for node in ast.walk(statement):
                if (
                    isinstance(node, ast.Call)
                    and ast.unparse(node.func) in ("configure", "postroom.configure")
                    and any(keyword.arg in ("broker", None) for keyword in node.keywords)
                ):
                    yield node.lineno, statement.name if isinstance(statement, ast.FunctionDef) else ""
