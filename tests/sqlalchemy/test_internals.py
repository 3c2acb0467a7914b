"""Only one module reaches behind SQLAlchemy's public interface, and only for versions that are declared."""

import ast
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import sqlalchemy
from sqlalchemy.orm import Session, SessionTransaction

import postroom
from postroom.sqlalchemy.internals import BorrowedConnection
from postroom.sqlalchemy.version import LOWEST

SOURCE = Path(postroom.__file__).parent


@pytest.mark.medium
def test_no_other_module_uses_a_private_name() -> None:
    classes = (sqlalchemy.Engine, sqlalchemy.Connection, Session, SessionTransaction)
    private = {name for each in classes for name in [*dir(each), *each.__annotations__] if name.startswith("_")}
    private_uses = []
    for path in SOURCE.rglob("*.py"):
        source = path.read_text()
        if "sqlalchemy" not in source or path.name == "internals.py":
            continue
        private_uses += [
            (path.name, name) for name in ("sqlalchemy.util", "sqlalchemy import util") if name in source
        ]
        for node in ast.walk(ast.parse(source)):
            is_foreign = isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self"
            if is_foreign and node.attr in private and not node.attr.endswith("__"):
                private_uses.append((path.name, node.attr))
    assert private_uses == []


def test_the_private_methods_that_are_overridden_exist() -> None:
    overridden = {name for name in vars(BorrowedConnection) if name.endswith("_impl")}
    assert overridden
    assert overridden <= vars(sqlalchemy.Connection).keys()


def test_the_extra_declares_the_lowest_version() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert project["optional-dependencies"]["sqlalchemy"] == [f"sqlalchemy[asyncio]>={'.'.join(map(str, LOWEST))},<3"]


@pytest.mark.slow
@pytest.mark.parametrize("version", ["2.0.44"])
def test_an_older_version_is_refused_by_name(version: str) -> None:
    script = f"""
import sqlalchemy
sqlalchemy.__version__ = {version!r}
from postroom.sqlalchemy import bind
bind(sqlalchemy.create_engine("sqlite://"))
"""
    stderr = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True).stderr
    assert f"needs SQLAlchemy 2.1 or newer, and {version} is installed" in stderr
