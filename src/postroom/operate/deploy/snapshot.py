"""A program that imports the application, and writes down a digest of each value that may be one of its settings.

Only Django has a fixed place for settings. So these values are Postroom's and Django's settings, the options of the
queues, the environment variables that the application has read, and whatever its modules hold, such as Flask's
``app.config`` or an object of pydantic.
"""

import hashlib
import os
import random
import re
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path, PurePath
from traceback import walk_stack
from types import FunctionType, ModuleType
from typing import Any, Final

import msgspec

from postroom.base.settings import SETTINGS
from postroom.base.system.libraries import imported
from postroom.core.queues import registry
from postroom.core.runtime import runtime
from postroom.operate.import_application import load_application

MAX_DEPTH: Final = 6
MAX_ITEMS: Final = 1000  # of one container
MAX_VALUES: Final = 200_000
_LIBPQ_VARIABLES: Final = re.compile(r"PG(HOST|HOSTADDR|PORT|DATABASE|USER|PASS\w+|SERVICE\w*|OPTIONS|SSL\w+)")


class Snapshot(msgspec.Struct):
    """What the application was like after its import.

    Attributes:
        values: A digest for the path of each value, whose parts are separated by line breaks. Empty if the import
            has failed.
        environment: A digest for each environment variable, including those that the application has set.
        read: The variables that the application has asked for by name.
        has_read_all: Whether it has gone through all variables.
    """

    values: dict[str, str] = {}
    environment: dict[str, str] = {}
    read: set[str] = set()
    has_read_all: bool = False


def digest(value: object) -> str:
    text = re.sub(r" at 0x[0-9a-f]+", "", ascii(value))
    return hashlib.sha256(text.encode()).hexdigest()[:16]


class Observer:
    """Takes the snapshot of the application ``app``, whose code is in the current folder or in ``first_path``."""

    def __init__(self, app: str, first_path: str) -> None:
        self._app = app
        self._folders = (Path.cwd(), Path(first_path))
        self._package = re.split(r"[.:]", os.environ.get("DJANGO_SETTINGS_MODULE", app))[0]
        self.snapshot = Snapshot()

    def observe(self) -> None:
        """Imports the application, and fills in the snapshot. The import's exceptions pass through."""
        self._record_reads()
        random.seed(0)
        runtime.override(app=self._app)
        try:
            load_application(self._app)
        finally:
            self.snapshot.environment = {name: digest(value) for name, value in os.environ.items()}
        if runtime.settings().broker.startswith("postgres") or imported("psycopg") or imported("psycopg2"):
            self.snapshot.read.update(filter(_LIBPQ_VARIABLES.fullmatch, os.environ))  # which C code reads
        self.snapshot.values = dict(islice(self._walk(self._roots()), MAX_VALUES))

    def _record_reads(self) -> None:
        snapshot, is_called_by_application = self.snapshot, self._is_called_by_application
        being_listed: deque[str] = deque()

        class RecordingEnviron(type(os.environ)):  # type: ignore[misc]
            def __iter__(self) -> Iterator[str]:
                names = list(super().__iter__())
                being_listed.clear()
                being_listed.extend(names)
                snapshot.has_read_all |= is_called_by_application()
                return iter(names)

            def __getitem__(self, name: str) -> Any:
                if being_listed and being_listed[0] == name:
                    being_listed.popleft()
                elif isinstance(name, str) and is_called_by_application():  # `get_exec_path` also tries bytes.
                    snapshot.read.add(name)
                return super().__getitem__(name)

        os.environ.__class__ = RecordingEnviron

    def _is_called_by_application(self) -> bool:
        """Returns whether the application's code is running, or a library's function that it has called."""
        for frame, _ in walk_stack(sys._getframe(2)):
            if self._is_own(frame.f_globals):
                return True
            if frame.f_code.co_name == "<module>" or _package_of(frame.f_globals) == "postroom":
                break
        return False

    def _is_own(self, namespace: Mapping[str, Any]) -> bool:
        """Returns whether these are the globals of one of the application's modules."""
        package = _package_of(namespace)
        if package in ("postroom", "__main__", *sys.stdlib_module_names):
            return False
        if package == self._package:
            return True
        file = Path(namespace.get("__file__") or "/")
        is_installed = not {"site-packages", "dist-packages"}.isdisjoint(file.parts)
        return not is_installed and any(map(file.is_relative_to, self._folders))

    def _roots(self) -> dict[str, object]:
        """Returns the values at which the walk starts, by the names that an error shows."""
        settings = runtime.settings()
        # A service gets these from its command line, or must not keep them for longer than one release.
        names = [name for name in SETTINGS if name not in ("app", "release")]
        roots = {f"postroom.{name}": getattr(settings, name) for name in names}
        roots |= {f"the options of {queue}": repr(each.options) for queue, each in registry.assignments().items()}
        django = imported("django.conf")
        if django is not None and django.settings.configured:
            for name in filter(str.isupper, dir(django.settings)):
                with suppress(Exception):  # Django raises for an empty SECRET_KEY.
                    roots[name] = getattr(django.settings, name)
        for name, module in sorted(sys.modules.items()):
            namespace = _attributes(module) or {}
            if name != os.environ.get("DJANGO_SETTINGS_MODULE") and self._is_own(namespace):
                roots |= {f"{name}.{key}": value for key, value in namespace.items() if not key.startswith("__")}
        # The application may have passed these to a library, and kept no trace of them.
        roots["os.environ"] = {name: os.environ.get(name) for name in self.snapshot.read - {"PATH"}}
        return roots

    def _walk(self, roots: dict[str, object]) -> Iterator[tuple[str, str]]:
        """Yields the path and the digest of each value, breadth first."""
        waiting = deque(roots.items())
        seen = {}  # It keeps the objects, so that their ids are not used again.
        while waiting:
            path, value = waiting.popleft()
            with suppress(Exception):  # The application's objects may raise anything.
                parts = self._parts(value)
                if parts is None:
                    yield path, digest(value)
                    continue
                yield path, digest((type(value).__name__, len(parts)))
                if id(value) not in seen and path.count("\n") < MAX_DEPTH:
                    seen[id(value)] = value
                    waiting += [(f"{path}\n{key!a}", part) for key, part in islice(parts.items(), MAX_ITEMS)]

    def _parts(self, value: Any) -> Mapping[Any, object] | None:
        """Returns the items or attributes of the value, or None if its ``repr`` stands for it."""
        kind = type(value)  # `isinstance` would evaluate a lazy object.
        if issubclass(kind, str | bytes | int | float | PurePath):
            return None
        if value is os.environ or kind is FunctionType or kind.__module__.partition(".")[0] == "postroom":
            return {}
        if issubclass(kind, dict):
            if dict.get(value, "PATH", "") == os.environ.get("PATH"):  # This is a copy of the environment.
                return {}
            return {key if type(key) is str else n: item for n, (key, item) in enumerate(dict.items(value))}
        if issubclass(kind, list | tuple):
            return dict(enumerate(value))
        if issubclass(kind, set | frozenset):
            return dict(enumerate(sorted(map(digest, value))))
        attributes = _attributes(value)
        if attributes is not None and issubclass(kind, ModuleType):  # as after `stripe.api_key = …`
            is_library = _package_of(attributes) not in sys.stdlib_module_names
            texts = {name: item for name, item in attributes.items() if is_library and type(item) is str}
            texts.pop("__cached__", None)  # It follows PYTHONPYCACHEPREFIX, which changes no behaviour.
            return texts
        if issubclass(kind, type) and not self._is_own(vars(sys.modules[value.__module__])):
            return {}
        return attributes


def _attributes(value: object) -> Mapping[str, Any] | None:
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        return None


def _package_of(namespace: Mapping[str, Any]) -> str:
    return str(namespace.get("__name__")).partition(".")[0]


def main(app: str, first_path: str, result: str) -> None:
    sys.path.insert(0, first_path)
    observer = Observer(app, first_path)
    try:
        observer.observe()
    finally:
        Path(result).write_bytes(msgspec.json.encode(observer.snapshot))
        os._exit(0)  # The application may have started threads that never end.


if __name__ == "__main__":
    main(*sys.argv[1:])
