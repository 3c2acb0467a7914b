"""Imports the project's modules whose import Python has deferred (PEP 810).

A job, ``configure``, ``bind``, middleware and a signal receiver all take effect when their module runs, and nothing
may ever use a name of that module. The modules are imported afterwards instead of being made eager, because a lazy
import may be there to break a cycle.
"""

import os
import sys
from collections.abc import Callable, Collection
from importlib import import_module
from importlib.util import find_spec
lazy import logging

from postroom.base.system.libraries import IN_EVERY_PROJECT, imported, is_library, is_own_module
from postroom.errors import PostroomError


class LazyImports:
    """The deferred imports of a process. The project's packages are those that are not installed as libraries, those
    that ``handler_packages`` returns, and those that were passed to ``resolve``. ``knows_broker`` returns whether it
    is certain which broker the process should use."""

    def __init__(self, handler_packages: Callable[[], Collection[str]], knows_broker: Callable[[], bool]) -> None:
        self.is_late = False
        """Whether a module is being imported only now, because this process uses Postroom."""
        self._handler_packages = handler_packages
        self._knows_broker = knows_broker
        self._named_packages: set[str] = set()
        self._libraries: set[str] = set()
        self._resolved_at = 0, 0  # how many modules were imported then, and how many names were deferred
        self._skipped_names: set[str] = set()
        self._awaited_modules: list[str] = []

    def resolve(self, application: str = "") -> None:
        """Imports the project's deferred modules in the order of their names, and then those that they defer.
        ``application`` is a module of the project, or ``module:object``.

        Their exceptions pass through, unless a module of the project is still being imported. The failed module may
        need that one, so a later call tries again."""
        self._named_packages.add(application.partition(":")[0].partition(".")[0])
        self._resolve(set(), self._import)

    def resolve_for_publisher(self) -> None:
        """Works like ``resolve``, but returns at once unless something has been imported since the last call.

        A web server may lack what only workers need. So a module that fails is skipped with a warning, unless its
        call of ``configure`` could be the only one to name the broker."""
        if self._resolved_at != (len(sys.modules), len(sys.lazy_modules)):
            was_late, self.is_late = self.is_late, True
            try:
                self._resolve(self._skipped_names, self._import_or_skip)
            finally:
                self.is_late = was_late

    def _resolve(self, skipped_names: set[str], import_name: Callable[[str], None]) -> None:
        if any(map(_is_being_imported, self._awaited_modules)):
            return
        self._awaited_modules = []
        tried_names = set(skipped_names)
        while True:
            counts = len(sys.modules), len(sys.lazy_modules)
            names = sorted(_with_packages(self._select_own(sys.lazy_modules.copy())) - tried_names)
            if not names:
                break
            tried_names.update(names)
            for name in names:
                import_name(name)
        if not self._awaited_modules:
            self._resolved_at = counts

    def _import_or_skip(self, name: str) -> None:
        try:
            self._import(name)
        except Exception as error:
            if not self._knows_broker():
                raise
            self._skipped_names.add(name)
            logging.getLogger("postroom").warning(
                "%s is imported lazily, and cannot be imported here. This process lacks any settings or middleware "
                "in it: %r",
                name,
                error,
            )

    def _import(self, name: str) -> None:
        try:
            _import_deferred(name)
        except Exception as error:
            self._awaited_modules = list(filter(_is_being_imported, self._select_own(sys.modules.copy())))
            if self._awaited_modules:
                return
            if not isinstance(error, PostroomError):
                error.add_note(
                    f"Postroom resolves the lazy import of {name}, because the project's modules may declare jobs "
                    "or settings. Correct that module, or import it inside the function that needs it."
                )
            raise

    def _select_own(self, names: Collection[str]) -> list[str]:
        packages = {name.partition(".")[0] for name in names} - IN_EVERY_PROJECT
        known_packages = self._named_packages.union(self._handler_packages())
        own_packages = {package for package in packages if package in known_packages or self._is_own(package)}
        return [name for name in names if name.partition(".")[0] in own_packages]

    def _is_own(self, package: str) -> bool:
        if package in self._libraries:
            return False
        if package in sys.modules:
            return is_own_module(sys.modules[package])
        spec = find_spec(package)
        if spec is None:
            return False
        place = spec.origin if spec.has_location else next(iter(spec.submodule_search_locations or ()), None)
        if place and not is_library(place):
            return True
        self._libraries.add(package)
        return False


def _with_packages(names: Collection[str]) -> set[str]:
    """Returns ``a``, ``a.b`` and ``a.b.c`` for ``a.b.c``."""
    return {name.rsplit(".", depth)[0] for name in names for depth in range(name.count(".") + 1)}


def _import_deferred(name: str) -> None:
    """Imports the module of this name, if it is one and its package is imported. For ``from a import b``,
    ``sys.lazy_modules`` has ``a`` and ``a.b``, even if ``b`` is a function."""
    if imported(name) is not None:
        return
    parent_name, _, child = name.rpartition(".")
    parent = sys.modules.get(parent_name)
    if parent_name and not hasattr(parent, "__path__"):
        return
    spec = find_spec(name)
    if spec is None or _is_running_script(spec.origin):
        return
    if parent is not None and child in vars(parent):
        # An import would replace this variable by the module, as after ``lazy from .app import app``.
        getattr(parent, child)
    else:
        import_module(name)


def _is_running_script(file: str | None) -> bool:
    """Returns whether the file is ``__main__``, which an import would run a second time."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    return file is not None and script is not None and os.path.realpath(file) == os.path.realpath(script)


def _is_being_imported(name: str) -> bool:
    return sys.modules.get(name) is not None and imported(name) is None
