"""Finds the project's jobs, handlers and modules that no consumer imports, for a system check and the doctor.

This process has also imported the URLs, perhaps before the handlers. So what consumers import is read from the
source.
"""

import sys
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

from django.apps import apps
from django.conf import settings
from django.urls import URLResolver, get_resolver

from postroom.base.system.libraries import is_library
from postroom.base.system.module_source import ANY_MODULE, Module, Sources
from postroom.extend import assignments, current, find_unimported, job_modules


class DeclaredHandler(NamedTuple):
    """A job, a flow or a handler, the module that must be imported to declare it, and its file and line."""

    name: str
    module: str
    place: str


def unimported_workers(jobs: list[str], with_workers: set[str]) -> list[DeclaredHandler]:
    """Returns the jobs, flows and handlers that are declared in modules which no consumer imports. Call it after
    importing the handlers and the modules ``jobs``; ``with_workers`` are the modules that this added to
    ``sys.modules``."""
    urls = getattr(settings, "ROOT_URLCONF", None)
    if urls:
        get_resolver().urlconf_module  # noqa: B018 - imports the views, as Django's own checks do
    config: Any = apps.get_app_config("postroom")
    at_start = config.imported_at_start
    sources = Sources()
    known = at_start | with_workers | set(jobs)
    loaded = [
        handler
        for handler in _in_registry()
        if handler.module not in known and not handler.module.startswith("postroom.")
    ]
    unloaded = list(_in_source(sources, jobs))
    if not loaded and not unloaded:
        return []
    by_consumers = _follow_imports(sources, _imported_by_consumers(sources, jobs), at_start)
    loaded = (
        [] if ANY_MODULE in by_consumers else [handler for handler in loaded if handler.module not in by_consumers]
    )
    if loaded:
        # Any other module was imported by a test, or by a library's own discovery, which consumers run too.
        by_web = _follow_imports(sources, [urls or "", *settings.MIDDLEWARE], at_start, in_functions=True)
        loaded = [handler for handler in loaded if handler.module in by_web]
    unique_handlers = {
        handler.place + handler.name: handler
        for handler in reversed(loaded + unloaded)
        if handler.module not in by_consumers
    }
    return sorted(unique_handlers.values())


def web_only_modules() -> set[str]:
    """Imports the URLconf. Returns the project's modules that it imports and that consumers do not, or none if the
    source does not show what consumers import."""
    if not getattr(settings, "ROOT_URLCONF", None):
        return set()
    urlconfs = list(_urlconfs(get_resolver()))
    config: Any = apps.get_app_config("postroom")
    at_start = config.imported_at_start
    sources = Sources()
    app_names = [app.name for app in apps.get_app_configs()]
    jobs = list(job_modules(app_names))
    if apps.is_installed("postroom.processors.tasks"):
        jobs += [f"{name}.tasks" for name in app_names]  # A worker imports a task before it runs it.
    by_consumers = _follow_imports(sources, _imported_by_consumers(sources, jobs), at_start)
    if ANY_MODULE in by_consumers:
        return set()
    by_web = _follow_imports(sources, urlconfs, at_start)
    return {name for name in by_web - by_consumers - at_start if _find_project_module(sources, name)}


def _urlconfs(resolver: URLResolver) -> Iterator[str]:
    """Yields the modules of a URLconf and of all that it includes, which ``include`` imports by their names."""
    yield getattr(resolver.urlconf_module, "__name__", "")
    for pattern in resolver.url_patterns:
        if isinstance(pattern, URLResolver):
            yield from _urlconfs(pattern)


def _in_registry() -> Iterator[DeclaredHandler]:
    """Yields a ``DeclaredHandler`` for each registered handler or job with the module of its function, and another
    with the module of its declaration, which differs if the function is wrapped."""
    assigned = assignments()
    companions = {name for assignment in assigned.values() for name in assignment.companions}
    for queue, assignment in assigned.items():
        if queue in companions:
            continue
        for declaration in assignment.jobs.values() or [assignment]:
            modules = declaration.target.__module__, declaration.place.module and declaration.place.module.__name__
            yield from (
                DeclaredHandler(declaration.where, module, str(declaration.place)) for module in modules if module
            )


def _in_source(sources: Sources, jobs: list[str]) -> Iterator[DeclaredHandler]:
    """Yields the declarations in those modules of the project's apps that this process has not imported. In the apps'
    ``jobs`` and ``tasks``, it also yields the calls of factories, unless discovery has found the module."""
    app_names = [app.name for app in apps.get_app_configs()]
    job_packages = tuple(f"{app}.{name}." for app in app_names for name in ("jobs", "tasks"))

    def is_job_module(module: Module) -> bool:
        return f"{module.name}.".startswith(job_packages)

    def is_candidate(module: Module) -> bool:
        # Most commands of manage.py wait for this check, so it does not look for the users of wrappers.
        return is_job_module(module) or (module.name not in sys.modules and "postroom" in module.text)

    roots = filter(None, (_find_project_module(sources, name) for name in app_names))
    for candidate in find_unimported(roots, set(jobs), select=lambda modules: list(filter(is_candidate, modules))):
        module = candidate.module
        for name, line in candidate.declarations:
            if name:
                yield DeclaredHandler(f"{module.name}.{name}", module.name, f"{module.file}:{line}")
        if is_job_module(module):
            for name, line in candidate.factory_calls:
                yield DeclaredHandler(f"What {name}(…) declares", module.name, f"{module.file}:{line}")


def _imported_by_consumers(sources: Sources, jobs: list[str]) -> Iterator[str]:
    """Yields the modules that a consumer's executor imports by their names, and those that ``ready`` may import."""
    yield from jobs
    celery = current().configuration.celery()
    if celery is not None:
        yield celery.partition(":")[0]
        yield from (*getattr(settings, "CELERY_IMPORTS", ()), *getattr(settings, "CELERY_INCLUDE", ()))
    for app in apps.get_app_configs():
        if workers := sources.find(f"{app.name}.workers"):
            yield from (module.name for module in (workers, *workers.submodules()))
        if celery is not None:
            yield f"{app.name}.tasks"
        if f"{app.name}.admin" in sys.modules and apps.is_installed("django.contrib.admin"):
            yield f"{app.name}.admin"
        if config := _find_project_module(sources, type(app).__module__):
            yield from config.imports(in_functions=True)


def _follow_imports(
    sources: Sources, first: Iterable[str], done: Collection[str], in_functions: bool = False
) -> set[str]:
    """Returns the module names ``first``, their parent packages, and all that the project's modules among them
    import, transitively. The modules ``done`` are not read. ``in_functions`` also follows imports inside
    functions."""
    reached: set[str] = set()
    waiting = list(first)
    while waiting:
        name = waiting.pop()
        if name and name not in reached:
            reached.add(name)
            waiting.append(name.rpartition(".")[0])
            if name not in done and (module := _find_project_module(sources, name)):
                waiting += module.imports(in_functions=in_functions)
    return reached


def _find_project_module(sources: Sources, name: str) -> Module | None:
    """Returns the module's source if it belongs to the project, and otherwise None. A project may be installed like a
    library, so the package of its settings and those of its handlers count too."""
    top = name.partition(".")[0]
    module = sources.find(name)
    if module is None or top == "postroom":
        return None
    is_own = not is_library(module.file) or top == str(settings.SETTINGS_MODULE).partition(".")[0]
    return module if is_own or top in current().registry.handler_packages() else None
