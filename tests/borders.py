"""The borders that import-linter cannot check, because they concern strings or single names.

``python -m tests.borders`` prints the violations, for ``make check``."""

import ast
import re
import sys
import tomllib
from pathlib import Path

from tests.public_interface import FOR_PROGRAMS, FOR_USERS, listed

ROOT = Path(__file__).resolve().parents[1]
PARTS = (
    "django.dashboard",
    "alembic",
    "celery",
    "django",
    "extensions",
    "flask",
    "live",
    "mount",
    "sqlalchemy",
    "zulip",
)
"""The features and integrations. A module belongs to the first one that contains it."""
APPS = "processors"
MAY_EXTEND = {
    "processors.durations": "the apps' settings take the same durations as all other options",
    "processors.erasing": "it is the extension of the apps",
    "processors.tasks": "it declares work as @job does",
    "processors.mailings": "only the attempt has the name of a job on a shared queue",
    "processors.email.workers": "it has the history keep the recipients and the server's reply",
    "processors.push.workers": "once=True would keep a transaction open while a single push is sent",
}
OPEN_TO_TASKS = (
    "postroom.base.masking.job_secrets",
    "postroom.base.policy.retry_rule",
    "postroom.base.system.submodules",
    "postroom.base.system.time_of_day",
    "postroom.base.wire.flow_queues",
    "postroom.base.wire.headers",
    "postroom.base.wire.plain_arguments",
    "postroom.base.wire.plain_secrets",
    "postroom.base.wire.repetition",
    "postroom.django.connections",
    "postroom.django.discovery",
    "postroom.django.receivers",
    "postroom.django.schedules",
    "postroom.django.single_statement",
    "postroom.django.task_finders",
)
"""The private modules that the backend for Django's tasks may import."""
NAMES_ANY_MODULE = {
    "postroom": "it assembles the runtime",
    "postroom.core.queues.declaring": "it compares the modules of stack frames with these names",
}
NO_IMPORT = {"startswith", "is_installed", "getLogger"}
"""Functions that take a module's name without importing it."""

HAVE_SQL_FOR_RESULTS = ("extensions.results", "brokers")
RESULTS_SQL = re.compile(r"\b(FROM|INTO|UPDATE|JOIN) (postroom[._])?results\b")
RESULTS_TABLE_NAMES = {"table", "_table", "results", "call_async"}
"""The names by which a ``ResultsTable`` is called."""
RESULTS_THREAD_METHODS = {"change_and_check", "change_and_check_async"}
KNOWS_SUFFIXES = "postroom.base.wire.flow_queues"
SUFFIXES = {".steps", ".signals"}

CONSUMER = "core.consumer"
RECORDS = {
    "inline": {"Scoreboard"},
    "pool.costs": {"Cost"},
    "pool.placement": {"_Generation"},
    "processes.executors": {"Template"},
    "processes.workload": {"Scoreboard"},
    "recording.metrics": {"Counts", "EndedFlows", "MetricsRecord", "Outcomes", "Timings"},
    "recoveries.orphans": {"OrphanReport"},
    "session.subscriptions": {"Subscription"},
    "sizing.pool_budgets": {"Budget"},
    "sizing.resources": {"Budget"},
    "sizing.usage": {"Usage"},
    "state.in_flight": {"Delivery", "Message"},
}
"""The modules of the consumer that own objects of these classes, and so may assign to their fields."""
FIELDS_OF_LIBRARIES = {"exc_text", "returncode"}
LIBRARIES = {"os", "sys"}
CHANGE_CONTAINER = {"append", "appendleft", "clear", "extend", "insert", "pop", "popleft", "setdefault"}
"""Methods of the built-in containers. Names that many other classes have too, such as ``add``, are left out."""


class Source:
    """The parsed modules of the package ``postroom`` in a checkout."""

    def __init__(self, root=ROOT):
        files = sorted((root / "src/postroom").rglob("*.py"))
        paths = {".".join(file.relative_to(root / "src").with_suffix("").parts): file for file in files}
        self.trees = {path.removesuffix(".__init__"): ast.parse(file.read_bytes()) for path, file in paths.items()}

    def imports(self, module):
        """Yields each module of Postroom and name that this module imports by an absolute path. Of a module that is
        imported as a whole, it yields the attributes that are used. No relative import leaves a part."""
        nodes = list(ast.walk(self.trees[module]))
        for node in nodes:
            if isinstance(node, ast.Import):
                yield from ((alias.name, "") for alias in node.names if alias.name in self.trees)
            elif isinstance(node, ast.ImportFrom) and node.module in self.trees and not node.level:
                for alias in node.names:
                    submodule = f"{node.module}.{alias.name}"
                    if submodule not in self.trees:
                        yield node.module, alias.name
                        continue
                    attributes = [
                        attribute
                        for attribute in nodes
                        if isinstance(attribute, ast.Attribute) and isinstance(attribute.value, ast.Name)
                    ]
                    names = [
                        attribute.attr
                        for attribute in attributes
                        if attribute.value.id == (alias.asname or alias.name)
                    ]
                    yield from ((submodule, name) for name in names or [""])

    def fields_of(self, class_names):
        """Returns the names of the fields of these classes."""
        fields = set()
        for tree in self.trees.values():
            for node in tree.body:
                if isinstance(node, ast.ClassDef) and node.name in class_names:
                    fields.update(field.target.id for field in node.body if isinstance(field, ast.AnnAssign))
                    fields.update(field.attr for field in _changed_fields(node) if _is_own(field))
        return fields

    def named_in_strings(self, module):
        """Yields the modules of Postroom that a string in this module names, unless it is only compared."""
        nodes = list(ast.walk(self.trees[module]))
        calls = [node for node in nodes if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)]
        compared_ids = {id(argument) for call in calls if call.func.attr in NO_IMPORT for argument in call.args}
        for node in nodes:
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in compared_ids:
                match = re.fullmatch(r"(postroom\.\w+)[\w.:]*", node.value)
                if match and match[1] in self.trees:
                    yield node.value


def part_of(module):
    return next((part for part in PARTS if is_in(module, part)), None)


def is_in(module, package):
    return f"{module}.".startswith(f"postroom.{package}.")


def violations(source):
    """Yields a sentence for each breach of a rule."""
    public_names = listed(FOR_USERS, FOR_PROGRAMS)
    for module in source.trees:
        yield from _uses_of_results(module, source.trees[module])
        yield from _uses_of_suffixes(module, source.trees[module])
        yield from _changes_to_other_objects(module, source)
        is_app = is_in(module, APPS)
        for named_module in source.named_in_strings(module) if module not in NAMES_ANY_MODULE else ():
            if not _may_import(module, named_module):
                yield f"{module} names {named_module} in a string, and that layer is not below it"
            elif (part_of(module) or is_app) and (is_in(named_module, "core") or is_in(named_module, "brokers")):
                yield f"{module} names {named_module} in a string: use postroom.extend"
        if not is_app:
            continue
        for origin, name in source.imports(module):
            is_exempt = origin == "postroom.extend" and any(is_in(module, package) for package in MAY_EXTEND)
            is_exempt |= is_in(module, "processors.tasks") and origin in OPEN_TO_TASKS
            if not (
                is_in(origin, APPS) or is_exempt or (origin in public_names and name in {"", *public_names[origin]})
            ):
                yield f"{module} imports {origin}.{name}, but the bundled apps may use only public names"


def _uses_of_results(module, tree):
    if any(is_in(module, package) for package in HAVE_SQL_FOR_RESULTS):
        return
    for node in ast.walk(tree):
        has_sql = isinstance(node, ast.Constant) and RESULTS_SQL.search(str(node.value))
        if has_sql or (_runs_statement(node) and not is_in(module, "base.databases")):
            yield f"{module}:{node.lineno} has a statement for the table results: use a store of extensions.results"


def _runs_statement(node):
    """Returns whether this calls a ``ResultsTable``, which takes a statement, its values, and True or False."""
    if not isinstance(node, ast.Call) or not node.args:
        return False
    name = getattr(node.func, "attr", None) or getattr(node.func, "id", None)
    last_argument = node.args[-1]
    ends_with_flag = isinstance(last_argument, ast.Constant) and isinstance(last_argument.value, bool)
    if name in RESULTS_TABLE_NAMES:
        return ends_with_flag and len(node.args) <= 3
    return name in RESULTS_THREAD_METHODS


def _uses_of_suffixes(module, tree):
    if module == KNOWS_SUFFIXES:
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and node.value in SUFFIXES:
            yield f"{module}:{node.lineno} has the suffix {node.value}: use role_of, steps_queue or signals_queue"


def _changes_to_other_objects(module, source):
    if not is_in(module, CONSUMER):
        return
    records = RECORDS.get(module.removeprefix(f"postroom.{CONSUMER}."), ())
    allowed_names = FIELDS_OF_LIBRARIES | source.fields_of(records)
    for field in _changed_fields(source.trees[module]):
        if not _is_own(field) and field.attr not in allowed_names and ast.unparse(field.value) not in LIBRARIES:
            yield f"{module}:{field.lineno} changes {ast.unparse(field)}: call a method of the object that has it"


def _changed_fields(tree):
    """Yields each attribute that is assigned or deleted, or that is a container whose items change."""
    for node in ast.walk(tree):
        is_written = isinstance(getattr(node, "ctx", None), ast.Store | ast.Del)
        is_item_written = isinstance(node, ast.Subscript) and is_written
        is_changing_method = isinstance(node, ast.Attribute) and node.attr in CHANGE_CONTAINER
        if isinstance(node, ast.Attribute) and is_written:
            yield node
        elif is_item_written or is_changing_method:
            yield from _field_of_container(node.value)


def _field_of_container(node):
    while isinstance(node, ast.Subscript):
        node = node.value
    if isinstance(node, ast.Attribute):
        yield node


def _is_own(field):
    return isinstance(field.value, ast.Name) and field.value.id == "self"


def _may_import(module, imported_module):
    own_layer, imported_layer = (re.split("[.:]", name)[1] for name in (module, imported_module))
    return own_layer == imported_layer or _RANKS[own_layer] < _RANKS[imported_layer]


_LAYERS = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["importlinter"]["contracts"][0][
    "layers"
]
_RANKS = {name: rank for rank, layer in enumerate(_LAYERS) for name in layer.split(" | ")}

if __name__ == "__main__":
    sys.exit("\n".join(violations(Source())) or None)
