"""The faces of operate and its three packages, which import their names on first use."""

import ast
import pkgutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

FACES = ["postroom.operate", "postroom.operate.deploy", "postroom.operate.events", "postroom.operate.health"]


@pytest.mark.parametrize("name", FACES)
def test_a_face_has_the_names_that_type_checkers_see(name: str) -> None:
    face = import_module(name)
    declared = {
        each.name: getattr(import_module(f"{name}.{node.module}"), each.name)
        for node in ast.walk(ast.parse(Path(face.__file__).read_text()))
        if isinstance(node, ast.ImportFrom) and node.level
        for each in node.names
    }
    assert {each: getattr(face, each) for each in face.__all__} == declared
    assert not declared.keys() & {each.name for each in pkgutil.iter_modules(face.__path__)}
    assert not hasattr(face, "missing")


@pytest.mark.medium
def test_a_face_imports_none_of_its_modules() -> None:
    code = f"import sys, {', '.join(FACES)}; print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert sorted(name for name in imported if name.startswith("postroom.operate")) == FACES
