"""The extensions of a process: those that were installed, and built-in ones, which are imported when first needed."""

import sys
from collections.abc import Callable, Collection, Container, Sequence
from contextlib import AbstractContextManager, ExitStack
from datetime import datetime
from importlib import import_module
from typing import Any

from msgspec import Struct

from postroom.base.wire.message import Headers

from .ending import Interest
from .extension import Extension, QueuePolicy


class Builtin(Struct, frozen=True):
    """A built-in extension. ``path`` is its module and class, separated by a colon.

    It applies to a handler whose declaration asks for ``name``, and to any event that has ``header``. With
    ``module``, it applies to everything once the application has imported that module. ``stores_state``: it may keep
    state for an event outside the queue, so it takes part in every cancellation and erasure, whatever the handler is.
    ``app`` is a short name for ``module`` in the setting of that name. ``cleans``: every consumer runs its
    ``cleanups``. Every process that publishes to ``queue`` calls its ``on_published`` and ``on_written``, even a
    relay.
    """

    name: str
    path: str
    header: str | None = None
    module: str | None = None
    stores_state: bool = False
    app: str | None = None
    cleans: bool = False
    queue: str | None = None


class Extensions:
    """Selects the extensions that apply, outermost first: the built-in ones that a module has triggered, the
    installed ones in their order, and then the built-in ones that a declaration or a header asks for.

    Each of ``integrations`` imports another library's application, if the settings name one, and installs the
    extensions for it. It may be called any number of times."""

    def __init__(
        self,
        catalog: Sequence[Builtin],
        installed: Sequence[Extension] = (),
        integrations: Sequence[Callable[[], None]] = (),
    ) -> None:
        self.headers = frozenset(builtin.header for builtin in catalog if builtin.header is not None)
        """The headers that trigger a built-in extension."""
        self.stateful = tuple(builtin.name for builtin in catalog if builtin.stores_state)
        """The names to select whenever an event is cancelled or erased."""
        self.cleaning = tuple(builtin.name for builtin in catalog if builtin.cleans)
        """The names to select for a cleanup."""
        self.by_queue = {builtin.queue: builtin for builtin in catalog if builtin.queue is not None}
        """The built-in extensions that see what is published to a queue."""
        self.installed = list(installed)
        self.integrations = integrations
        self.awaits_startup = False
        """Whether the application is being imported for a consumer, so that ``on_startup`` will follow."""
        self.may_name_tenants = False
        """Whether the application has ``set_tenant``, or middleware that may set the header ``tenant``."""
        self._catalog = catalog
        self._by_module = {builtin.module: builtin for builtin in catalog if builtin.module is not None}
        self._loaded: dict[str, Extension] = {}
        self._module_counts = 0, 0  # how many modules were imported, and how many of them trigger an extension

    def install(self, extension: Extension, outermost: bool = False) -> None:
        """Adds an extension for all queues. For a handler that has started, it applies from the next event on."""
        self.installed.insert(0 if outermost else len(self.installed), extension)

    def install_once(self, extension: Extension, outermost: bool = False) -> None:
        """Adds an extension unless one of its class is installed. Django prepares its apps again whenever a test
        overrides INSTALLED_APPS."""
        if type(extension) not in map(type, self.installed):
            self.install(extension, outermost=outermost)

    def expect_tenants(self) -> None:
        self.may_name_tenants = True

    def load_integrations(self) -> None:
        """Imports the applications of other libraries that the settings name, and declares their queues."""
        for load in self.integrations:
            load()

    def module_of(self, app: str) -> str:
        """Returns the module for which ``app`` is a short name, or else ``app`` itself."""
        return next((module for module, builtin in self._by_module.items() if builtin.app == app), app)

    def version(self) -> int:
        """Returns a number that grows when an extension is installed, or triggered by the import of a module."""
        module_count, triggered_count = self._module_counts
        # This runs for each event, so the names are looked up only after an import.
        if module_count != len(sys.modules):
            module_count = len(sys.modules)
            triggered_count = len(sys.modules.keys() & self._by_module)
            self._module_counts = module_count, triggered_count
        return len(self.installed) + triggered_count

    def select(
        self, hook: Callable[..., Any], names: Collection[str] = (), headers: Container[str | None] = ()
    ) -> list[Extension]:
        """Returns the extensions that override ``hook``, which is a method of ``Extension``. ``names`` are the
        built-in ones that the queue's handler asks for, and ``headers`` are those of the event."""
        if not (names or headers or self.installed) and sys.modules.keys().isdisjoint(self._by_module):
            return []  # the usual case of a publish
        candidates = [self._load(builtin) for module, builtin in self._by_module.items() if module in sys.modules]
        candidates += self.installed
        if names or headers:
            candidates += [
                self._load(builtin) for builtin in self._catalog if builtin.name in names or builtin.header in headers
            ]
        return [extension for extension in candidates if getattr(type(extension), hook.__name__) is not hook]

    def of_queue(self, queue: str) -> Extension:
        """Returns the extension of a queue that is in ``by_queue``."""
        return self._load(self.by_queue[queue])

    def interested(
        self,
        queue: str,
        interests: Container[Interest],
        names: Collection[str] = (),
        headers: Container[str | None] = (),
    ) -> list[Extension]:
        """Returns the extensions whose ``on_ended`` has one of these interests in the queue."""
        candidates = self.select(Extension.on_ended, names, headers)
        return [extension for extension in candidates if extension.interest(queue) in interests]

    def policy(self, queue: str, names: Collection[str]) -> QueuePolicy:
        """Returns the queue's policy from the first extension that has one for it, or else the default. ``names``
        are the built-in extensions that the queue's handler asks for."""
        policies = (extension.policy(queue) for extension in self.select(Extension.policy, names))
        return next(filter(None, policies), QueuePolicy())

    def context_headers(self) -> Headers:
        """Returns the ``context_headers`` of all installed extensions."""
        headers: Headers = {}
        for extension in self.installed:
            headers |= extension.context_headers()
        return headers

    def is_unambiguous(self, moment: datetime) -> bool:
        """Returns whether a time has a zone, or the application's times need none."""
        if moment.utcoffset() is not None:
            return True
        return any(extension.uses_local_times() for extension in self.installed)

    def time_zone(self) -> str:
        """Returns the name of the project's time zone."""
        return next(filter(None, (extension.time_zone() for extension in self.installed)), "UTC")

    def copy(self) -> Extensions:
        """Returns an independent collection with the same installed extensions."""
        extensions = Extensions(self._catalog, self.installed, self.integrations)
        extensions.may_name_tenants = self.may_name_tenants
        return extensions

    def _load(self, builtin: Builtin) -> Extension:
        if builtin.name not in self._loaded:
            module, _, name = builtin.path.partition(":")
            self._loaded.setdefault(builtin.name, getattr(import_module(module), name)())
        return self._loaded[builtin.name]


def entered(managers: Sequence[Callable[[], AbstractContextManager[object]]]) -> ExitStack:
    """Creates and enters context managers in order, and returns the stack that exits them. If one raises, the earlier
    ones are exited. If one of those suppresses the exception, the stack is empty."""
    with ExitStack() as stack:
        for manager in managers:
            stack.enter_context(manager())
        return stack.pop_all()
    return ExitStack()
