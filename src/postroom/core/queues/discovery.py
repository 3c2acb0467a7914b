"""Imports an application, so that its declarations fill the registry."""

import importlib
import importlib.util
import inspect
from collections.abc import Iterable
from types import ModuleType
from typing import Any, Final
lazy import ast

from postroom.base.system.annotations import signature
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError, PostroomError, did_you_mean
lazy from postroom.base.system.submodules import find_submodules, import_submodule

JOB_MODULES: Final = ("jobs", "tasks", "queue_processors", "worker.queue_processors")
"""Where a package may have its jobs, besides ``workers``. The last two are Zulip's."""

_created: dict[tuple[ModuleType, str], object] = {}
"""The applications that factories have returned. A command may load its application several times."""


def load(app: str, calls_factory: bool = True) -> ModuleType:
    """Imports and returns the module ``app``. Also imports its submodules ``queues`` and ``workers``, if they exist,
    its ``job_modules``, and the modules of the project that any of these import lazily.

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
        for submodule in ("queues", "workers"):
            import_submodule(name, submodule)
        for job_module in job_modules([name]):
            import_job_module(job_module)
    current().lazy_imports.resolve(name)
    current().extensions.load_integrations()
    return module


def load_configured() -> None:
    """Imports the application that the settings name, if any, and loads the integrations. A factory is not called,
    because the web server or the test has called it with arguments of its own."""
    current().lazy_imports.resolve_for_publisher()  # A deferred module may have the setting.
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
    try:
        parsed: Any = ast.parse(call, mode="eval").body
        keywords = {node.arg: ast.literal_eval(node.value) for node in parsed.keywords}
        return [ast.literal_eval(node) for node in parsed.args], keywords
    except SyntaxError, ValueError, AttributeError:
        raise DeclarationError(f"{call} is not a call with literal arguments, such as create_app('live')") from None


def job_modules(packages: Iterable[str]) -> list[str]:
    """Returns the ``JOB_MODULES`` that these imported packages have, and the modules below them."""
    return [module for package in packages for name in JOB_MODULES for module in find_submodules(package, name)]


def import_job_module(name: str) -> None:
    """Imports one of ``job_modules``. Its exception gets a note that says why it was imported. Raises ImportError if
    the module exits, as a script does."""
    advice = (
        f"Postroom imports {name} to find jobs. Correct that module, or rename or move it if it is not for Postroom."
    )
    try:
        importlib.import_module(name)
    except SystemExit as error:
        raise ImportError(f"{name} has raised {error!r}. {advice}", name=name) from error
    except PostroomError:
        raise
    except Exception as error:
        error.add_note(advice)
        raise
