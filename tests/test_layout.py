"""Tests mirror the source, and what they share with the soaks and the benchmarks is in ``testbed``."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
TESTS = ROOT / "tests"

WITHOUT_A_PACKAGE = {
    ".",
    "benchmarks",
    "brokers/conformance",
    "django_projects",
    "docs",
    "examples",
    "mutants",
    "soaks",
    "testbed",
}
"""The folders of ``tests`` that test something other than one package of Postroom."""


def files_with_their_packages() -> list[tuple[Path, Path]]:
    return [
        (file, ROOT / "src/postroom" / folder)
        for file in sorted(TESTS.rglob("test_*.py"))
        if (folder := file.parent.relative_to(TESTS).as_posix()) not in WITHOUT_A_PACKAGE
    ]


def test_each_folder_is_named_after_a_package() -> None:
    wrong = {file.parent for file, package in files_with_their_packages() if not (package / "__init__.py").exists()}
    assert wrong == set()


def test_each_file_is_named_after_a_module_or_its_package() -> None:
    wrong = []
    for file, package in files_with_their_packages():
        names = [package.name, *(module.stem for module in package.glob("*"))]
        if not any(f"{file.stem}_".startswith(f"test_{name}_") for name in names):
            wrong.append(str(file.relative_to(ROOT)))
    assert wrong == []


@pytest.mark.parametrize(
    ("folder", "forbidden"),
    [
        ("testbed", "tests"),
        ("testbed", "benchmarks"),
        ("testbed", "soaks"),
        ("benchmarks", "tests"),
        ("benchmarks", "soaks"),
        ("soaks", "tests"),
        ("soaks", "benchmarks"),
        ("tests", "benchmarks"),
    ],
)
def test_shared_code_is_in_the_testbed(folder: str, forbidden: str) -> None:
    """Also finds a module's name in a string, as after ``-m``. Only the tests of the benchmarks may import those."""
    imports = re.compile(rf"""\b(from|import) {forbidden}(\.\w| import |$)|["']{forbidden}\.\w""", re.MULTILINE)
    files = [file for file in (ROOT / folder).rglob("*.py") if not file.is_relative_to(TESTS / "benchmarks")]
    assert files
    assert [str(file.relative_to(ROOT)) for file in files if imports.search(file.read_text("utf-8"))] == []


def test_no_test_file_imports_another():
    """What tests share belongs in a support module beside them."""
    stems = {file.stem for pattern in ("test_*.py", "check_*.py") for file in TESTS.rglob(pattern)}
    own_import = re.compile(r"^ *(?:from|import) (?:tests|checks|\.).*", re.MULTILINE)
    offending_imports = []
    for file in TESTS.rglob("*.py"):
        for statement in own_import.findall(file.read_text("utf-8")):
            if stems.intersection(re.findall(r"\w+", statement)):
                offending_imports.append(f"{file.relative_to(ROOT)}: {statement}")
    assert offending_imports == []


MECHANISM = re.compile(
    r"(?<![a-z])(lines|order|ordered|throttle|throttling|orphans?|records_starts|start_intervals)(?![a-z])"
    r"|KeyOrder|RateLimits|TaskRates|Orphan|KeyedGate|BrokerLines|LocalKeys|AtMostOnce|Isolation"
)


@pytest.mark.parametrize(
    "module",
    [
        "cycle/cycle",
        "assembly",
        "session/answers",
        "session/listener",
        "session/served_queues",
        "session/subscriptions",
        "pool/members",
        "pool/dispatcher",
        "pool/executor_pool",
        "inline",
        "pool/quarantine",
        "queue_state",
        "pool/rebalancer",
        "cycle/settlement",
        "sizing/adaptive",
        "sizing/executor_choice",
        "sizing/forecast",
        "sizing/reserve",
        "sizing/scaling",
        "reporting/status",
        "until_empty",
    ],
)
def test_the_consumer_asks_the_gate_and_the_recovery_but_not_which_they_are(module):
    tree = ast.parse((ROOT / f"src/postroom/core/consumer/{module}.py").read_text("utf-8"))
    names = {getattr(node, field, None) or "" for node in ast.walk(tree) for field in ("id", "attr", "name")}
    assert [name for name in sorted(names) if MECHANISM.search(name)] == []
    attributes = [ast.unparse(node) for node in ast.walk(tree) if isinstance(node, ast.Attribute)]
    assert [attribute for attribute in attributes if re.search(r"\b(gate|recovery)\._", attribute)] == []


def test_only_the_outbox_and_the_orm_adapters_read_the_test_relay():
    package = ROOT / "src/postroom"
    owners = ("core/runtime/runtime.py", "core/outbox/", "core/relay/", "django/outbox.py", "sqlalchemy/", "testing/")
    readers = [file for file in package.rglob("*.py") if "test_relay" in file.read_text("utf-8")]
    assert [file for file in readers if not file.relative_to(package).as_posix().startswith(owners)] == []


def test_dir_lists_the_names_that_are_imported_late():
    code = (
        "import postroom, sys; assert 'postroom.extensions.flow' not in sys.modules; assert 'flow' in dir(postroom)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
