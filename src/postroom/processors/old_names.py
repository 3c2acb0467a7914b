"""Keeps the names that templates and static files had in release 0.1, without the prefix ``postroom/``.

Projects override our templates under these names, and refer to our static files from their overrides. But a project
may also have an unrelated template ``errors/error.html``. So an old name resolves to our file only if the project has
none of that name, and a project's template replaces our page only if it was written for it."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from django import shortcuts
from django.apps import apps
from django.contrib.staticfiles.finders import AppDirectoriesFinder
from django.http import HttpRequest, HttpResponse
from django.template.loader import get_template
from django.template.loaders.filesystem import Loader


def render(request: HttpRequest, name: str, context: Mapping[str, Any]) -> HttpResponse:
    """Renders the template ``postroom/NAME``, or the project's override of it under the old name ``NAME``."""
    page: Any = get_template(f"postroom/{name}")
    engine = page.backend.engine
    if not any(isinstance(loader, OldLoader) for loader in engine.template_loaders):
        engine.template_loaders.append(OldLoader(engine))
    template = engine.get_template(name)
    is_overridden = not isinstance(template.origin.loader, OldLoader) and _is_override(name, template.source, context)
    return shortcuts.render(request, name if is_overridden else f"postroom/{name}", context, using=page.backend.name)


def _is_override(name: str, source: str, context: Mapping[str, Any]) -> bool:
    """Returns whether a project's template was written to override our template ``name``. That is assumed if its
    source mentions Postroom or ``name``, or if it uses variables and all of them are in ``context``."""
    variables = {*re.findall(r"{{\s*(\w+)", source), *re.findall(r"\sin\s+(\w+)[^%]*%}", source)}
    loop_variables = set(re.findall(r"\w+", " ".join(re.findall(r"{%\s*for\s+(.+?)\s+in\s", source))))
    return (
        "postroom" in source or name in source or (bool(variables) and variables - loop_variables <= context.keys())
    )


class OldLoader(Loader):
    """A template loader that finds our templates under their old names. It runs after the project's loaders."""

    def get_dirs(self) -> list[Path]:  # type: ignore[override]
        """Returns the directories ``templates/postroom`` of the installed apps whose templates were renamed."""
        return [
            Path(app.path, "templates", "postroom")
            for app in apps.get_app_configs()
            if app.name in _apps_with_old_names()
        ]


class OldFinder(AppDirectoriesFinder):
    """A static files finder that serves ``static/postroom/errors/errors.css`` as ``errors/errors.css``. It runs after
    the project's finders."""

    source_dir = "static/postroom"

    def __init__(self, app_names: Any = None, *args: Any, **kwargs: Any) -> None:
        super().__init__(_apps_with_old_names(), *args, **kwargs)


def _apps_with_old_names() -> set[str]:
    """Returns the names of the apps whose templates or static files had no prefix in release 0.1."""
    return {f"postroom.processors.{name}" for name in ("activity", "errors", "markdown", "slow_queries")}
