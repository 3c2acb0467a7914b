"""Reads from a module's source, without importing it, whether it declares handlers and which modules it imports."""

import ast
import importlib.util
import os
import pkgutil
import re
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from importlib.machinery import ModuleSpec, PathFinder
from typing import Final

from postroom.base.system.libraries import is_library

HANDLERS: Final = frozenset({"job", "flow", "assign_queue"})
DECLARATIONS: Final = HANDLERS | {"lifespan", "on_buried", "around_consume", "around_publish"}
"""The functions of Postroom that declare something which a consumer needs."""

ANY_MODULE: Final = "*"
"""Stands for an import whose name is computed."""

MAX_WRAPPERS: Final = 50
"""With more names than this, all modules are examined, because each name costs a search of all their texts."""

_IMPORTERS: Final = frozenset({"import_module", "__import__", "import_string", "autodiscover_modules"})
_CALLS_WITH_MODULE_NAMES: Final = _IMPORTERS | {"include", "Celery"}

# These patterns search a module's text, which is much faster than parsing it.
_IMPORT: Final = re.compile(r"\n[ \t]*((?:from [\w.]+ )?import (?:\([^)]*\)|.*))")
_DECORATOR: Final = re.compile(r"\n[ \t]*@([\w.]+)")
_DEFINITION: Final = re.compile(r"(?m)^(?:def|async def|class) .*(?:\n(?:[ \t)#].*|$))*")
"""Matches a top-level function or class with its whole body."""
_BLOCK_START: Final = re.compile(r"(?m)^(?:def|async|class|if|@)")
_CALL: Final = re.compile(r"(?<![\w.])([\w.]+)\(")
_TEST: Final = re.compile(r"(?m)^(?:(?:async )?def (?=test)|class (?=\w*Test(?:s|Case)?\(|Test))(\w+)")
"""Captures the name of a test function or a test class."""
_TEST_IMPORT: Final = re.compile(r"(?m)^(?:from|import) (?:pytest|unittest|django\.test|postroom\.testing)\b")
_NOT_AT_IMPORT: Final = r"__name__ == '__main__'|'__main__' == __name__|(\w+\.)?TYPE_CHECKING"
"""Matches the conditions that are false while a module is imported."""
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


class Sources:
    """Finds modules without importing them, and caches them for the duration of one search."""

    def __init__(self) -> None:
        self._modules: dict[str, Module | None] = {}

    def find(self, name: str) -> "Module | None":
        """Returns the module with this full name, or None if there is none."""
        if name not in self._modules:
            spec = self._find_spec(name)
            self._modules[name] = None if spec is None else Module(name, spec, self)
        return self._modules[name]

    def _find_spec(self, name: str) -> ModuleSpec | None:
        package_name, _, short_name = name.rpartition(".")
        if not package_name:
            try:
                return importlib.util.find_spec(name)
            except (ImportError, ValueError):
                return None
        package = self.find(package_name)
        if package is None or not package.folders:
            return None
        return PathFinder.find_spec(short_name, package.folders)

    def close(self) -> None:
        """Frees the modules. They form cycles with this object."""
        self._modules.clear()


class Module:
    """The source of a module, which is analysed without importing it. A compiled module counts as empty."""

    def __init__(self, name: str, spec: ModuleSpec, sources: Sources) -> None:
        self.name = name
        self.folders = list(spec.submodule_search_locations or ())
        self.file = spec.origin or next(iter(self.folders), "")
        self._spec = spec
        self._sources = sources

    @cached_property
    def text(self) -> str:
        with suppress(AttributeError, ImportError, SyntaxError, ValueError):  # no loader, no file, a wrong encoding
            return self._spec.loader.get_source(self._spec.name) or ""  # type: ignore[union-attr]
        return ""

    def forget_syntax(self) -> None:
        """Frees the syntax tree, which is many times as large as the text."""
        for name in ("_tree", "statements", "_import_lines"):
            vars(self).pop(name, None)

    def submodules(self, *, with_folders: bool = False) -> Iterator["Module"]:
        """Yields the modules of this package, except its tests, its migrations and its script. ``with_folders``
        includes packages that have no ``__init__.py``."""
        for module in self._children(with_folders=with_folders):
            if not (module.name.endswith(".__main__") or module.is_test() or module._is_migrations()):
                yield module

    def descendants(self, *, with_folders: bool = False) -> Iterator["Module"]:
        """Yields the ``submodules`` at every depth."""
        for module in self.submodules(with_folders=with_folders):
            yield module
            yield from module.descendants(with_folders=with_folders)

    def declares(self) -> bool:
        """Returns whether importing this module calls one of ``DECLARATIONS``.

        A module that consists of imports counts if one of the imported modules does. A module with a syntax error
        counts if it has such a decorator, so that it is imported and the error is reported.
        """
        if self.may_declare() and (self._tree is None or any(self.declarations(DECLARATIONS))):
            return True
        if _BLOCK_START.search(self.text) or self._tree is None:
            return False
        if any(isinstance(node, ast.Call) for node in ast.walk(self._tree)):
            return False
        imported_modules = filter(None, map(self.follow, self.imports()))
        return any(module.may_declare() and any(module.declarations(DECLARATIONS)) for module in imported_modules)

    def imported_job_modules(self) -> Iterator["Module"]:
        """Yields the modules with handlers that this module imports under no condition."""
        # The text is searched first, because most modules import no job, and parsing them would delay the start.
        if any(self._find_job_modules(self._import_lines)) and self._tree is not None:
            yield from self._find_job_modules(self._tree.body)

    def _find_job_modules(self, statements: Iterable[ast.AST]) -> Iterator["Module"]:
        imports = [node for node in statements if isinstance(node, ast.Import | ast.ImportFrom)]
        for module in filter(None, map(self.follow, self._imported_names(imports))):
            is_postroom = _first_component(module.name) == "postroom"
            if is_postroom or not any(name in module.text for name in HANDLERS):
                continue
            if module.may_declare() and any(module.declarations(HANDLERS)):
                yield module

    @property
    def has_syntax_error(self) -> bool:
        return self._tree is None

    def declarations(self, kinds: frozenset[str]) -> Iterator[tuple[str, int]]:
        """Yields the name and line of each declaration that this module makes at import with one of the functions of
        Postroom in ``kinds``. The name is empty for a plain call, which may only prepare a decorator."""
        if self._tree is None:
            return
        search = _DecoratorSearch(kinds, self)
        for node in _walk_at_import(self._tree.body):
            if isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
                decorators = map(_dotted_name, node.decorator_list)
                if any(search.finds(self, name, is_decorator=True) for name in decorators):
                    yield node.name, node.decorator_list[0].lineno
            elif isinstance(node, ast.Call):
                # A decorator may be applied by hand, as in task("low")(function).
                is_decorator = isinstance(node.func, ast.Call) and len(node.args) == 1
                if search.finds(self, _dotted_name(node), is_decorator=is_decorator):
                    yield "", node.lineno

    def factory_calls(self) -> Iterator[tuple[str, int]]:
        """Yields the name and line of each call at import whose function, in any module, declares a handler. That
        function may as well be an application's factory, which is why ``declares`` does not count them all."""
        if self.may_declare() and self._tree is not None:
            search = _DecoratorSearch(HANDLERS, self)
            for node in _walk_at_import(self._tree.body):
                if isinstance(node, ast.Call) and search.finds(self, _dotted_name(node), is_decorator=True):
                    yield _dotted_name(node), node.lineno

    def imports(self, *, in_functions: bool = False) -> Iterator[str]:
        """Yields the dotted names that this module imports when it is loaded, or with ``in_functions`` anywhere. They
        include attributes, strings passed to functions such as ``import_module``, and ``ANY_MODULE``."""
        if self._tree is None:
            return
        if in_functions:
            yield from self._imported_names(ast.walk(self._tree))
        else:
            yield from self._imported_names(_walk_at_import(self._tree.body))

    def _imported_names(self, nodes: Iterable[ast.AST]) -> Iterator[str]:
        for node in nodes:
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                origin = self.origin(node)
                yield origin
                yield from (f"{origin}.{alias.name}" for alias in node.names if alias.name != "*")
            elif isinstance(node, ast.Call):
                yield from _names_imported_by_call(node)

    @cached_property
    def statements(self) -> list[ast.AST]:
        """The statements that run when the module is imported."""
        if self._tree is None:
            return []
        return [node for node in _walk_at_import(self._tree.body) if isinstance(node, ast.stmt)]

    def origin(self, node: ast.ImportFrom) -> str:
        """Returns the full name of the module that this statement imports from."""
        if not node.level:
            return node.module or ""
        parts = self.name.split(".")
        if self.folders:
            parts.append("__init__")
        return ".".join(filter(None, (*parts[: -node.level], node.module)))

    def follow(self, name: str) -> "Module | None":
        """Returns the module with this full name, or None if it is missing or belongs to a library other than this
        module's own package."""
        package_name = _first_component(name)
        package = self._sources.find(package_name)
        if package is None:
            return None
        if is_library(package.file) and package_name != _first_component(self.name):
            return None
        return self._sources.find(name)

    def _children(self, *, with_folders: bool = False) -> Iterator["Module"]:
        names = {module.name for module in pkgutil.iter_modules(self.folders)}
        if with_folders:
            for folder in self.folders:
                with suppress(OSError), os.scandir(folder) as entries:
                    subfolders = [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]
                    names.update(name for name in subfolders if name.isidentifier() and name != "__pycache__")
        modules = (self._sources.find(f"{self.name}.{name}") for name in sorted(names))
        return filter(None, modules)

    def is_test(self) -> bool:
        """Returns whether this module or package holds tests. One with a name such as ``ab_tests`` or
        ``test_connection`` counts only if its source shows tests, because a module of jobs may have such a name."""
        name = self.name.rpartition(".")[2]
        if name in ("conftest", "test", "tests"):
            return True
        return bool(re.fullmatch(r"test_.*|.*_tests?", name)) and self._has_tests()

    def _has_tests(self) -> bool:
        if _TEST_IMPORT.search(self.text) or any(child._has_tests() for child in self._children()):
            return True
        tests = set(_TEST.findall(self.text))
        if not tests:
            return False
        handlers = {name for name, _ in self.declarations(HANDLERS)}
        return bool(tests - handlers)

    def _is_migrations(self) -> bool:
        """Returns whether this is a package ``migrations`` with Django's numbered modules or Alembic's ``env.py``."""
        if not self.name.endswith(".migrations"):
            return False
        return any(re.fullmatch(r"\d.*|env", module.name) for module in pkgutil.iter_modules(self.folders))

    def may_declare(self) -> bool:
        """Returns whether the module mentions Postroom, or has a decorator or a top-level call that leads to one of
        ``DECLARATIONS``. It searches the text, because parsing every module would delay the start."""
        if "postroom" in self.text and self._tree is not None:
            return True
        search = _DecoratorSearch(DECLARATIONS, self)
        names = set(_DECORATOR.findall("\n" + self.text))
        names.update(name for name in DECLARATIONS if name in self.text)
        top_level_code = _DEFINITION.sub("", self.text)
        names.update(_CALL.findall(top_level_code))
        return any(search.finds_in(self, self._import_lines, name, is_decorator=True) for name in names)

    @cached_property
    def _import_lines(self) -> list[ast.stmt]:
        """The lines that look like imports, wherever they are."""
        statements = []
        for line in _IMPORT.findall("\n" + self.text):
            tree = _parse(line)
            if tree is not None:
                statements += tree.body
        return statements

    @cached_property
    def _tree(self) -> ast.Module | None:
        return _parse(self.text)


def users_of_handlers(modules: list[Module]) -> list[Module]:
    """Returns the modules whose text has a call or a decorator that is named like one of ``HANDLERS``, or like a
    wrapper of one in these modules. Only those are worth parsing, which takes seconds for a whole project."""
    names = set(HANDLERS)
    pending_names = set(HANDLERS)
    users = set()
    while pending_names:
        if len(names) > MAX_WRAPPERS:
            return modules
        name = pending_names.pop()
        decorator_or_call = re.compile(rf"@[\w.]*\b{name}\b|\b{name}\(")
        for module in modules:
            if name not in module.text or not re.search(rf"{name}\b", module.text):
                continue
            if decorator_or_call.search(module.text):
                users.add(module)
            wrappers = _find_wrappers(name, module.text) - names
            names |= wrappers
            pending_names |= wrappers
    return [module for module in modules if module in users]


def _find_wrappers(name: str, text: str) -> set[str]:
    """Returns the aliases of a function in this source, and the global variables and functions that use it."""
    imports = "\n".join(_IMPORT.findall("\n" + text))
    if name in HANDLERS and not re.search(rf"\b(?:postroom|{name})\b", imports):
        return set()  # Here it is an ordinary word.
    wrappers = set(re.findall(rf"\b{name} as (\w+)", imports))
    # This matches assignments such as ``task = postroom.job`` and ``task = partial(job, queue="low")``.
    wrappers.update(re.findall(rf"(?m)^(\w+)(?::.*)? ?= ?(?:[\w.]+\(\s*)?[\w.]*\b{name}\b", text))
    use_in_body = re.compile(rf"\n.*(?:(?:@|partial\()[\w.]*\b{name}\b|\b{name}\()")
    for definition in _DEFINITION.findall(text):
        if definition.startswith("def ") and name in definition and use_in_body.search(definition):
            wrappers.update(re.findall(r"^def +(\w+)", definition))
    return wrappers


class _DecoratorSearch:
    """Follows names through imports, assignments and wrappers to one of Postroom's functions ``kinds``."""

    def __init__(self, kinds: frozenset[str], start: Module) -> None:
        self._kinds = kinds
        self._start_module = start
        self._variables_in_progress: set[tuple[str, str]] = set()  # imports and functions may form cycles
        self._results: dict[tuple[str, str, bool], bool] = {}

    def finds(self, module: Module, name: str, *, is_decorator: bool) -> bool:
        """Returns whether the dotted name in the module resolves to one of ``kinds``, or to a wrapper of one.

        A function that uses one is a wrapper if the name is used as a decorator, or if it is in the
        module where the search began. Any other may be an application factory, so it counts only if it returns what
        it has declared."""
        key = (module.name, name, is_decorator)
        variable = (module.name, _first_component(name))
        if name and key not in self._results and variable not in self._variables_in_progress:
            self._variables_in_progress.add(variable)
            self._results[key] = self.finds_in(module, module.statements, name, is_decorator=is_decorator)
            self._variables_in_progress.remove(variable)
        return self._results.get(key, False)

    def finds_in(self, module: Module, statements: Iterable[ast.AST], name: str, *, is_decorator: bool) -> bool:
        """Returns whether one of these statements binds the name to one of ``kinds``, or to a wrapper of one."""
        return any(self._binds(module, node, name, is_decorator=is_decorator) for node in statements)

    def _binds(self, module: Module, node: ast.AST, name: str, *, is_decorator: bool) -> bool:
        """Returns whether this statement binds the name to one of ``kinds``, or to a wrapper of one."""
        if isinstance(node, ast.Import | ast.ImportFrom):
            full_names = _resolve_import(module, node, name)
            return any(self._is_imported(module, full_name, is_decorator=is_decorator) for full_name in full_names)
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            if name in map(_dotted_name, targets):
                return self._is_used(module, [node.value], is_decorator=is_decorator)
        if isinstance(node, _FUNCTIONS) and node.name == name:
            if is_decorator or module is self._start_module:
                return self._is_used(module, node.body, is_decorator=is_decorator)
            return self._is_used(module, _walk_return_values(node), is_decorator=is_decorator)
        return False

    def _is_used(self, module: Module, code: Iterable[ast.AST], *, is_decorator: bool) -> bool:
        """Returns whether any name in this code leads to one of ``kinds``."""
        nodes = list(_walk_all(code))
        local_imports = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
        names = {_dotted_name(node) for node in nodes if isinstance(node, ast.Name | ast.Attribute)}
        for name in names:
            if self.finds_in(module, local_imports, name, is_decorator=is_decorator):
                return True
            if self.finds(module, name, is_decorator=is_decorator):
                return True
        return False

    def _is_imported(self, importer: Module, name: str, *, is_decorator: bool) -> bool:
        """Returns whether a full name, such as ``shop.decorators.task``, leads to one of ``kinds``."""
        parts = name.split(".")
        if parts[0] == "postroom":
            return parts[-1] in self._kinds
        for length in range(len(parts) - 1, 0, -1):
            if module := importer.follow(".".join(parts[:length])):
                return self.finds(module, ".".join(parts[length:]), is_decorator=is_decorator)
        return False


def _parse(text: str) -> ast.Module | None:
    with warnings.catch_warnings(action="ignore"), suppress(SyntaxError, ValueError, RecursionError):
        return ast.parse(text)
    return None


def _names_imported_by_call(call: ast.Call) -> Iterator[str]:
    """Yields the strings in a call such as ``import_module("shop")``, and ``ANY_MODULE`` if its name is computed."""
    _, _, function = _dotted_name(call).rpartition(".")
    if function not in _CALLS_WITH_MODULE_NAMES:
        return
    constants = [node.value for node in ast.walk(call) if isinstance(node, ast.Constant)]
    yield from (constant for constant in constants if isinstance(constant, str))
    if function == "autodiscover_modules":
        yield ANY_MODULE
    elif function in _IMPORTERS:
        is_literal = bool(call.args) and isinstance(call.args[0], ast.Constant)
        if not is_literal or str(constants[0]).startswith("."):
            yield ANY_MODULE


def _resolve_import(module: Module, node: ast.Import | ast.ImportFrom, name: str) -> Iterator[str]:
    """Yields the full names for which a dotted name may stand after this import statement of the module."""
    variable, _, _ = name.partition(".")
    attributes = name.removeprefix(variable)
    for alias in node.names:
        if isinstance(node, ast.ImportFrom):
            if alias.name == "*":
                yield f"{module.origin(node)}.{name}"
            elif (alias.asname or alias.name) == variable:
                yield f"{module.origin(node)}.{alias.name}{attributes}"
        elif alias.asname == variable:
            yield alias.name + attributes
        elif not alias.asname and _first_component(alias.name) == variable:
            yield name


def _first_component(dotted_name: str) -> str:
    return dotted_name.partition(".")[0]


def _walk_all(roots: Iterable[ast.AST]) -> Iterator[ast.AST]:
    for root in roots:
        yield from ast.walk(root)


def _walk_at_import(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yields the nodes that run when a module is imported. Decorators are left to the caller."""
    for node in nodes:
        yield node
        if isinstance(node, ast.ClassDef):
            yield from _walk_at_import(node.body)
        elif isinstance(node, ast.If) and re.fullmatch(_NOT_AT_IMPORT, ast.unparse(node.test)):
            yield from _walk_at_import(node.orelse)
        elif not isinstance(node, (*_FUNCTIONS, ast.Lambda)):
            yield from _walk_at_import(ast.iter_child_nodes(node))


def _walk_return_values(function: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[ast.AST]:
    """Yields a function's imports, and the expressions and decorators that make the values which it returns."""
    nodes = list(_walk_at_import(function.body))
    values = [node.value for node in nodes if isinstance(node, ast.Return) and node.value is not None]
    names = {node.id for node in _walk_all(values) if isinstance(node, ast.Name)}
    yield from values
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            yield node
        elif isinstance(node, _FUNCTIONS) and node.name in names:
            yield from node.decorator_list
        elif isinstance(node, ast.Assign) and not names.isdisjoint(map(_dotted_name, node.targets)):
            yield node.value


def _dotted_name(node: ast.AST) -> str:
    """Returns ``a.b`` for the expressions ``a.b`` and ``a.b(…)``, and an empty string for other kinds."""
    if isinstance(node, ast.Call):
        return _dotted_name(node.func)
    if isinstance(node, ast.Attribute):
        owner = _dotted_name(node.value)
        if owner:
            return f"{owner}.{node.attr}"
    if isinstance(node, ast.Name):
        return node.id
    return ""
