"""Removes Postroom's secrets and payloads from every report that Sentry's SDK sends, whoever has captured it.

The SDK collects the variables of each frame, the parameters of each SQL statement, and the command line. This is no
``Extension``, because a report may precede the first hook: an enqueue can fail while it encodes its arguments.
"""

import re
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from postroom.base.masking import job_secrets
from postroom.base.system.annotations import signature
from postroom.base.system.libraries import imported
from postroom.base.url import masked
from postroom.extend import is_own_package

Json = dict[str, Any]

_URL: Final = re.compile(r"[\w+]+://.*")
_QUOTED_PARAMETERS: Final = re.compile(r"(?P<statement>\[SQL: .*?\])\n\[parameters: .*\]", re.DOTALL)
"""Matches what SQLAlchemy appends to the text of a database's error."""

# These fields hold the application's texts. The others stay, because a short secret may occur in an id or a time.
_TEXTS_OF_REPORT: Final = ("message", "logentry", "extra", "tags", "request", "user", "fingerprint")
_TEXTS_OF_PART: Final = ("value", "message", "description", "data")
_TEXTS_OF_FRAME: Final = ("vars", "pre_context", "context_line", "post_context")


def install(sdk: Any) -> None:
    """Adds the filter to the SDK, which need not be initialised. Version 1 of the SDK is not supported."""
    if hasattr(sdk, "get_global_scope"):
        # The processors of this scope run after those with which the SDK's integrations add their data.
        sdk.get_global_scope().add_event_processor(partial(_filter_report, sdk))


def _filter_report(sdk: Any, report: Json, hint: Json) -> Json:
    options = sdk.get_client().options
    if options.get("attach_stacktrace") and report.keys().isdisjoint({"exception", "stacktrace", "threads", "type"}):
        _attach_stack(sdk, report, options)
    _remove_variables(report, options.get("in_app_include") or ())
    _remove_parameters(report)
    _mask_command_line(report)
    _mask_job_secrets(report)
    return report


def _attach_stack(sdk: Any, report: Json, options: Json) -> None:
    """Attaches the current stack to a message. The SDK would do that after all processors, with every variable."""
    current_stack = sdk.utils.current_stacktrace
    accepted_options = signature(current_stack).parameters.keys() & options.keys()  # Version 2 takes more.
    stack = current_stack(**{name: options[name] for name in accepted_options})
    stack["frames"] = [frame for frame in stack["frames"] if frame.get("module") != __name__]
    report["threads"] = {"values": [{"stacktrace": stack, "crashed": False, "current": True}]}


def _remove_variables(report: Json, included_modules: Iterable[str]) -> None:
    """Removes the variables of Postroom's frames, and of the libraries that Postroom has called, such as a database's
    driver. The application's frames keep theirs, and so do the libraries that the application has called."""
    included_packages = {"__main__", *(module.partition(".")[0] for module in included_modules)}
    was_raised_in_postroom = False
    # The reported exception comes last. The traceback of a cause lacks the callers of the frame that has caught it.
    for owner in reversed([*_values(report.get("exception")), *_values(report.get("threads")), report]):
        is_in_postroom = was_raised_in_postroom
        for frame in _values(owner.get("stacktrace"), "frames"):
            package = str(frame.get("module")).partition(".")[0]
            if package == "postroom":
                is_in_postroom = True
            elif is_in_postroom and (package in included_packages or is_own_package(package)):
                is_in_postroom = False
            if is_in_postroom:
                frame.pop("vars", None)
        was_raised_in_postroom |= is_in_postroom


def _remove_parameters(report: Json) -> None:
    """Removes the parameters of each statement that names one of Postroom's tables."""
    own_table = _own_table_pattern()
    for breadcrumb in _values(report.get("breadcrumbs")):
        data = breadcrumb.get("data")
        if isinstance(data, dict) and "db.params" in data and own_table.search(str(breadcrumb.get("message"))):
            breadcrumb["data"] = {name: value for name, value in data.items() if name != "db.params"}

    def without_own_parameters(match: re.Match[str]) -> str:
        return match["statement"] if own_table.search(match["statement"]) else match[0]

    for exception in _values(report.get("exception")):
        if isinstance(exception.get("value"), str):
            exception["value"] = _QUOTED_PARAMETERS.sub(without_own_parameters, exception["value"])


def _own_table_pattern() -> re.Pattern[str]:
    """Returns a pattern for the names of Postroom's schemas and tables. Those of most bundled apps have no prefix."""
    names = [r"postroom\w*"]
    django_apps = imported("django.apps")
    if django_apps is not None and django_apps.apps.models_ready:
        own_models = (model for model in django_apps.apps.get_models() if model.__module__.startswith("postroom."))
        names += (re.escape(model._meta.db_table) for model in own_models)
    return re.compile(rf"\b(?:{'|'.join(names)})\b")


def _mask_command_line(report: Json) -> None:
    """Masks the passwords in the URLs of the command line, such as that of ``--broker``."""
    extra = report.get("extra")
    if isinstance(extra, dict) and isinstance(extra.get("sys.argv"), list):
        extra["sys.argv"] = [_URL.sub(lambda url: masked(url[0]), str(word)) for word in extra["sys.argv"]]


def _mask_job_secrets(report: Json) -> None:
    """Masks the secrets of the running job in the texts of the exceptions, the variables and the breadcrumbs."""
    masker = job_secrets.masker()
    if masker is None:
        return

    def mask(part: Json, fields: Iterable[str]) -> None:
        part.update({field: masker.data(part[field]) for field in fields if field in part})

    mask(report, _TEXTS_OF_REPORT)
    if isinstance(contexts := report.get("contexts"), dict):
        mask(contexts, contexts.keys() - {"trace"})
    parts = [part for name in ("exception", "threads", "breadcrumbs", "spans") for part in _values(report.get(name))]
    for part in (*parts, report):
        mask(part, _TEXTS_OF_PART)
        for frame in _values(part.get("stacktrace"), "frames"):
            mask(frame, _TEXTS_OF_FRAME)


def _values(part: object, key: str = "values") -> list[Json]:
    """Returns the items of a part of a report. The SDK has a placeholder instead of a part that is too large."""
    if not isinstance(part, dict):
        return []
    return part.get(key) or []
