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
_TAKE_MODULES: Final = _IMPORTERS | {"include", "Celery"}
_IMPORT: Final = re.compile(r"\n[ \t]*((?:from [\w.]+ )?import (?:\([^)]*\)|.*))")
_DECORATOR: Final = re.compile(r"\n[ \t]*@([\w.]+)")
_DEFINITION: Final = re.compile(r"(?m)^(?:def|async def|class) .*(?:\n(?:[ \t)#].*|$))*")
_CALL: Final = re.compile(r"(?<![\w.])([\w.]+)\(")
_TEST: Final = re.compile(r"(?m)^(?:(?:async )?def (?=test)|class (?=\w*Test(?:s|Case)?\(|Test))(\w+)")
_TEST_IMPORT: Final = re.compile(r"(?m)^(?:from|import) (?:pytest|unittest|django\.test|postroom\.testing)\b")
_NOT_AT_IMPORT: Final = r"__name__ == '__main__'|'__main__' == __name__|(\w+\.)?TYPE_CHECKING"
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


class Sources:
    """The modules that one search has read. It never imports anything."""

    def __init__(self) -> None:
        self._modules: dict[str, Module | None] = {}

    def find(self, name: str) -> "Module | None":
        """Returns the module with this full name, or None if there is none."""
        if name not in self._modules:
            parent, _, last = name.rpartition(".")
            spec = None
            if not parent:
                with suppress(ImportError, ValueError):
                    spec = importlib.util.find_spec(name)
            elif (package := self.find(parent)) and package.folders:
                spec = PathFinder.find_spec(last, package.folders)
            self._modules[name] = None if spec is None else Module(name, spec, self)
        return self._modules[name]

    def close(self) -> None:
        """Frees the modules. They form cycles with this object."""
        self._modules.clear()


class Module:
    """A module that need not be imported. One without source, such as a compiled one, counts as empty."""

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

    def submodules(self, with_folders: bool = False) -> Iterator["Module"]:
        """Yields the modules of this package, except its tests, its migrations and its script. ``with_folders``
        includes packages that have no ``__init__.py``."""
        for module in self._children(with_folders):
            if not (module.name.endswith(".__main__") or module.is_test() or module._is_migrations()):
                yield module

    def descendants(self, with_folders: bool = False) -> Iterator["Module"]:
        """Yields the ``submodules`` at every depth."""
        for module in self.submodules(with_folders):
            yield module
            yield from module.descendants(with_folders)

    def declares(self) -> bool:
        """Returns whether importing this module declares something of Postroom's, or it consists of imports of which
        one does. A module with a syntax error counts if it has such a decorator, so that its import reports it."""
        if self.may_declare() and (self._tree is None or any(self.declarations(DECLARATIONS))):
            return True
        if re.search(r"(?m)^(?:def|async|class|if|@)", self.text) or self._tree is None:
            return False
        if any(isinstance(node, ast.Call) for node in ast.walk(self._tree)):
            return False
        imported = filter(None, map(self.follow, self.imports()))
        return any(each.may_declare() and any(each.declarations(DECLARATIONS)) for each in imported)

    def imported_job_modules(self) -> Iterator["Module"]:
        """Yields the modules with handlers that this module imports under no condition."""
        # The text is searched first, because most modules import no job, and parsing them would delay the start.
        if any(self._job_modules_of(self._import_lines)) and self._tree is not None:
            yield from self._job_modules_of(self._tree.body)

    def _job_modules_of(self, statements: Iterable[ast.AST]) -> Iterator["Module"]:
        imports = [node for node in statements if isinstance(node, ast.Import | ast.ImportFrom)]
        for module in filter(None, map(self.follow, self._imported_by(imports))):
            is_ours = module.name.partition(".")[0] == "postroom"
            if is_ours or not any(name in module.text for name in HANDLERS):
                continue
            if module.may_declare() and any(module.declarations(HANDLERS)):
                yield module

    @property
    def has_syntax_error(self) -> bool:
        return self._tree is None

    def declarations(self, kinds: frozenset[str]) -> Iterator[tuple[str, int]]:
        """Yields the name and line of what this module declares, when it is imported, with one of Postroom's
        functions named in ``kinds``. The name is empty for a call that is not written as a decorator, and may only
        prepare one."""
        search = _DecoratorSearch(kinds, self)
        for node in _walk_at_import(self._tree.body if self._tree else ()):
            if isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
                if any(search.finds(self, _dotted_name(each), True) for each in node.decorator_list):
                    yield node.name, node.decorator_list[0].lineno
            elif isinstance(node, ast.Call):
                decorates = isinstance(node.func, ast.Call) and len(node.args) == 1  # as in task("low")(function)
                if search.finds(self, _dotted_name(node), decorates):
                    yield "", node.lineno

    def factory_calls(self) -> Iterator[tuple[str, int]]:
        """Yields the name and line of each call at import whose function, in any module, declares a handler. That
        function may as well be an application's factory, which is why ``declares`` does not count them all."""
        if self.may_declare() and self._tree is not None:
            search = _DecoratorSearch(HANDLERS, self)
            for node in _walk_at_import(self._tree.body):
                if isinstance(node, ast.Call) and search.finds(self, _dotted_name(node), True):
                    yield _dotted_name(node), node.lineno

    def imports(self, in_functions: bool = False) -> Iterator[str]:
        """Yields the dotted names that this module imports when it is loaded, or with ``in_functions`` anywhere. They
        include attributes, strings passed to functions such as ``import_module``, and ``ANY_MODULE``."""
        if self._tree is None:
            return
        yield from self._imported_by(ast.walk(self._tree) if in_functions else _walk_at_import(self._tree.body))

    def _imported_by(self, nodes: Iterable[ast.AST]) -> Iterator[str]:
        for node in nodes:
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                yield (origin := self.origin(node))
                yield from (f"{origin}.{alias.name}" for alias in node.names if alias.name != "*")
            elif isinstance(node, ast.Call) and (called := _dotted_name(node).rpartition(".")[2]) in _TAKE_MODULES:
                texts = [each.value for each in ast.walk(node) if isinstance(each, ast.Constant)]
                yield from (each for each in texts if isinstance(each, str))
                is_literal = node.args and isinstance(node.args[0], ast.Constant) and str(texts[0])[:1] != "."
                if called == "autodiscover_modules" or (called in _IMPORTERS and not is_literal):
                    yield ANY_MODULE

    @cached_property
    def statements(self) -> list[ast.AST]:
        return [node for node in _walk_at_import(self._tree.body if self._tree else ()) if isinstance(node, ast.stmt)]

    def origin(self, node: ast.ImportFrom) -> str:
        """Returns the full name of the module that this statement imports from."""
        if not node.level:
            return node.module or ""
        parts = self.name.split(".") + ([""] if self.folders else [])
        return ".".join(filter(None, (*parts[: -node.level], node.module)))

    def follow(self, name: str) -> "Module | None":
        """Returns the module with this full name, or None if it is missing or belongs to a library other than this
        module's own package."""
        top = name.partition(".")[0]
        package = self._sources.find(top)
        if package is None or (is_library(package.file) and top != self.name.partition(".")[0]):
            return None
        return self._sources.find(name)

    def _children(self, with_folders: bool = False) -> Iterator["Module"]:
        names = {each.name for each in pkgutil.iter_modules(self.folders)}
        for folder in self.folders if with_folders else ():
            with suppress(OSError), os.scandir(folder) as entries:
                found = [each for each in entries if each.is_dir(follow_symlinks=False)]
                names.update(each.name for each in found if each.name.isidentifier() and each.name != "__pycache__")
        return filter(None, (self._sources.find(f"{self.name}.{name}") for name in sorted(names)))

    def is_test(self) -> bool:
        """Returns whether this module or package holds tests. One with a name such as ``ab_tests`` or
        ``test_connection`` counts only if its source shows tests, because a module of jobs may have such a name."""
        name = self.name.rpartition(".")[2]
        if name in ("conftest", "test", "tests"):
            return True
        return bool(re.fullmatch(r"test_.*|.*_tests?", name)) and self._has_tests()

    def _has_tests(self) -> bool:
        if _TEST_IMPORT.search(self.text) or any(each._has_tests() for each in self._children()):
            return True
        tests = set(_TEST.findall(self.text))
        return bool(tests and tests.difference(name for name, _ in self.declarations(HANDLERS)))

    def _is_migrations(self) -> bool:
        """Returns whether this is a package ``migrations`` with Django's numbered modules or Alembic's ``env.py``."""
        return self.name.endswith(".migrations") and any(
            re.fullmatch(r"\d.*|env", each.name) for each in pkgutil.iter_modules(self.folders)
        )

    def may_declare(self) -> bool:
        """Returns whether the module mentions Postroom, or has a decorator or a top-level call that leads to one of
        ``DECLARATIONS``. It searches the text, because parsing every module would delay the start."""
        if "postroom" in self.text and self._tree is not None:
            return True
        search = _DecoratorSearch(DECLARATIONS, self)
        names = {*_DECORATOR.findall("\n" + self.text), *(name for name in DECLARATIONS if name in self.text)}
        names.update(_CALL.findall(_DEFINITION.sub("", self.text)))
        return any(search.finds_in(self, self._import_lines, name, True) for name in names)

    @cached_property
    def _import_lines(self) -> list[ast.stmt]:
        """The lines that look like imports, wherever they are."""
        trees = filter(None, map(_parse, _IMPORT.findall("\n" + self.text)))
        return [node for tree in trees for node in tree.body]

    @cached_property
    def _tree(self) -> ast.Module | None:
        return _parse(self.text)


def users_of_handlers(modules: list[Module]) -> list[Module]:
    """Returns the modules whose text has a call or a decorator that is named like one of ``HANDLERS``, or like a
    wrapper of one in these modules. Only those are worth parsing, which takes seconds for a whole project."""
    names = set(HANDLERS)
    unsearched = set(HANDLERS)
    users = set()
    while unsearched:
        if len(names) > MAX_WRAPPERS:
            return modules
        name = unsearched.pop()
        use = re.compile(rf"@[\w.]*\b{name}\b|\b{name}\(")
        for module in modules:
            if name not in module.text or not re.search(rf"{name}\b", module.text):
                continue
            if use.search(module.text):
                users.add(module)
            wrappers = _find_wrappers(name, module.text) - names
            names |= wrappers
            unsearched |= wrappers
    return [module for module in modules if module in users]


def _find_wrappers(name: str, text: str) -> set[str]:
    """Returns the aliases of a function in this source, and the global variables and functions that use it."""
    imports = "\n".join(_IMPORT.findall("\n" + text))
    if name in HANDLERS and not re.search(rf"\b(?:postroom|{name})\b", imports):
        return set()  # Here it is an ordinary word.
    wrappers = set(re.findall(rf"\b{name} as (\w+)", imports))
    wrappers.update(re.findall(rf"(?m)^(\w+)(?::.*)? ?= ?(?:[\w.]+\(\s*)?[\w.]*\b{name}\b", text))
    use = re.compile(rf"\n.*(?:(?:@|partial\()[\w.]*\b{name}\b|\b{name}\()")
    for definition in _DEFINITION.findall(text):
        if definition.startswith("def ") and name in definition and use.search(definition):
            wrappers.update(re.findall(r"^def +(\w+)", definition))
    return wrappers


class _DecoratorSearch:
    """Follows names through imports, assignments and wrappers to one of Postroom's functions ``kinds``."""

    def __init__(self, kinds: frozenset[str], start: Module) -> None:
        self._kinds = kinds
        self._start = start
        self._open: set[tuple[str, str]] = set()  # imports and functions may form cycles
        self._found: dict[tuple[str, str, bool], bool] = {}

    def finds(self, module: Module, name: str, decorates: bool) -> bool:
        """Returns whether the dotted name in the module resolves to one of ``kinds``, or to a wrapper of one.

        A function that uses one is a wrapper if the name is used as a decorator (``decorates``), or if it is in the
        module where the search began. Any other may be an application factory, so it counts only if it returns what
        it has declared."""
        key, variable = (module.name, name, decorates), (module.name, name.partition(".")[0])
        if name and key not in self._found and variable not in self._open:
            self._open.add(variable)
            self._found[key] = self.finds_in(module, module.statements, name, decorates)
            self._open.remove(variable)
        return self._found.get(key, False)

    def finds_in(self, module: Module, statements: Iterable[ast.AST], name: str, decorates: bool) -> bool:
        return any(self._binds(module, node, name, decorates) for node in statements)

    def _binds(self, module: Module, node: ast.AST, name: str, decorates: bool) -> bool:
        first, dot, rest = name.partition(".")
        if isinstance(node, ast.Import):
            names = [each.name + dot + rest for each in node.names if each.asname == first]
            names += [name for each in node.names if not each.asname and each.name.partition(".")[0] == first]
        elif isinstance(node, ast.ImportFrom):
            names = [each.name + dot + rest for each in node.names if (each.asname or each.name) == first]
            names = [f"{module.origin(node)}.{each}" for each in ([name] if node.names[0].name == "*" else names)]
        elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            return name in map(_dotted_name, targets) and self._is_used(module, [node.value], decorates)
        elif isinstance(node, _FUNCTIONS):
            may_wrap = decorates or module is self._start
            return node.name == name and self._is_used(
                module, node.body if may_wrap else _walk_return_values(node), decorates
            )
        else:
            return False
        return any(self._is_imported(module, each, decorates) for each in names)

    def _is_used(self, module: Module, code: Iterable[ast.AST], decorates: bool) -> bool:
        nodes = [node for each in code for node in ast.walk(each)]
        local = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
        names = {_dotted_name(node) for node in nodes if isinstance(node, ast.Name | ast.Attribute)}
        return any(
            self.finds_in(module, local, name, decorates) or self.finds(module, name, decorates) for name in names
        )

    def _is_imported(self, importer: Module, name: str, decorates: bool) -> bool:
        parts = name.split(".")
        if parts[0] == "postroom":
            return parts[-1] in self._kinds
        for length in range(len(parts) - 1, 0, -1):
            if module := importer.follow(".".join(parts[:length])):
                return self.finds(module, ".".join(parts[length:]), decorates)
        return False


def _parse(text: str) -> ast.Module | None:
    with warnings.catch_warnings(action="ignore"), suppress(SyntaxError, ValueError, RecursionError):
        return ast.parse(text)
    return None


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
    names = {each.id for value in values for each in ast.walk(value) if isinstance(each, ast.Name)}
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
        return f"{owner}.{node.attr}" if (owner := _dotted_name(node.value)) else ""
    return node.id if isinstance(node, ast.Name) else ""
