"""Imports an application, so that its declarations fill the registry."""

import importlib
import importlib.util
import inspect
import sys
from collections.abc import Iterable
from types import ModuleType
from typing import Any, Final

from postroom.base.system.annotations import signature
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError, did_you_mean

JOB_MODULES: Final = ("jobs", "tasks", "queue_processors", "worker.queue_processors")
"""Where a package may have its jobs, besides ``workers``. The last two are Zulip's."""

_created: dict[tuple[ModuleType, str], object] = {}
"""The applications that factories have returned. A command may load its application several times."""


def load(app: str, calls_factory: bool = True) -> ModuleType:
    """Imports and returns the module ``app``. Also imports its submodules ``queues`` and ``workers``, if they exist,
    and those that ``job_modules`` finds.

    ``app`` may name an object in the module, as ``shop:app`` and ``shop:create_app()`` do. If that is an application
    factory, it is called once, before the submodules are imported.

    Raises DeclarationError if there is no such module or object. The application's own errors pass through.
    """
    name, _, target = current().extensions.module_of(app).partition(":")
    try:
        spec = importlib.util.find_spec(name) if name else None
    except ModuleNotFoundError as error:
        if error.name is None or not name.startswith(error.name):
            raise
        spec = None
    if spec is None:
        likely_name = name.removesuffix(".py").replace("/", ".")
        if likely_name == name:
            hint = "check --app and the working directory"
        else:
            hint = f"did you mean {likely_name + app[len(name) :]!r}?"
        raise DeclarationError(f"there is no module {name!r} to import; {hint}")
    module = importlib.import_module(name)
    if target and calls_factory and (module, target) not in _created:
        _created[module, target] = _application(module, target)
    if hasattr(module, "__path__"):
        from postroom.base.system.submodules import import_submodule  # late: a publisher may never get here

        for submodule in ("queues", "workers"):
            import_submodule(name, submodule)
        for job_module in job_modules([name]):
            importlib.import_module(job_module)
    current().extensions.load_integrations()
    return module


def load_configured() -> None:
    """Imports the application that the settings name, if any, and loads the integrations. A factory is not called,
    because the web server or the test has called it with arguments of its own."""
    app = current().configuration.app()
    if app is not None:
        load(app, calls_factory=False)
    current().extensions.load_integrations()


def _application(module: ModuleType, target: str) -> object:
    """Returns the object that ``target`` names in the module. Calls it and returns the result if it is a plain
    function, or if ``target`` has parentheses. Raises DeclarationError if it is missing or the arguments do not
    fit."""
    path, parenthesis, _ = target.partition("(")
    application: Any = module
    for name in path.split("."):
        if not hasattr(application, name):
            raise DeclarationError(
                f"module {module.__name__!r} has no {path!r}{did_you_mean(name, dir(application))}"
            )
        application = getattr(application, name)
    if not parenthesis and (not inspect.isfunction(application) or inspect.iscoroutinefunction(application)):
        return application
    arguments, keywords = _arguments(target) if parenthesis else ([], {})
    try:
        signature(application).bind(*arguments, **keywords)
    except TypeError as error:
        raise DeclarationError(f"{module.__name__}:{target} cannot be called as a factory: {error}") from None
    return application(*arguments, **keywords)


def _arguments(call: str) -> tuple[list[Any], dict[str, Any]]:
    import ast

    try:
        parsed: Any = ast.parse(call, mode="eval").body
        keywords = {node.arg: ast.literal_eval(node.value) for node in parsed.keywords}
        return [ast.literal_eval(node) for node in parsed.args], keywords
    except (SyntaxError, ValueError, AttributeError):
        raise DeclarationError(f"{call} is not a call with literal arguments, such as create_app('live')") from None


def job_modules(packages: Iterable[str]) -> list[str]:
    """Returns the ``JOB_MODULES`` of these imported packages, and the modules at any depth below them, if they
    declare something of Postroom's. That is read from their source, because such a module may as well belong to
    another task queue, or be a script. In place of any other one, it returns the modules whose jobs that imports."""
    candidates = []
    for package in packages:
        for name in JOB_MODULES:
            child = f"{package}.{name.partition('.')[0]}"  # The search for a grandchild would import the child.
            if child in sys.modules or importlib.util.find_spec(child):
                candidates.append(f"{package}.{name}")
    if not candidates:
        return []
    from postroom.base.system.module_source import Sources  # late, because most processes do without it

    declaring: list[str] = []
    imported: list[str] = []
    for root in filter(None, map(Sources().find, candidates)):
        for module in (root, *root.descendants(with_folders=True)):
            if module.declares():
                declaring.append(module.name)
            else:
                imported += (other.name for other in module.imported_job_modules())
    return list(dict.fromkeys(declaring + imported))
