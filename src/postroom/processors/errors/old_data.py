"""Migrates the errors that earlier releases have stored."""

from contextlib import suppress
from typing import Any

import msgspec
from django.db import router

from .queues import Report
from .redaction import known_secrets, redacted, redacted_text

WIDTHS = {"title": 200, "message": 500, "place": 300}


def redact_stored(apps: Any, schema: Any) -> None:
    """Removes from the stored errors the secrets that release 0.10 did not recognize."""
    kind_model = apps.get_model("postroom_errors", "ErrorKind")
    alias = schema.connection.alias
    if not router.allow_migrate_model(alias, kind_model):
        return
    kinds = kind_model.objects.using(alias)
    samples = apps.get_model("postroom_errors", "ErrorSample").objects.using(alias)
    for texts in list(kinds.values("pk", *WIDTHS)):
        kind = texts.pop("pk")
        reports = {}
        for pk, text in samples.filter(kind=kind).values_list("pk", "report"):
            with suppress(msgspec.DecodeError):  # A row that no page can show must not stop a deploy.
                reports[pk] = msgspec.json.decode(text, type=Report)
        secrets = known_secrets([msgspec.to_builtins(reports), texts])
        cleaned = {name: redacted_text(text, secrets)[: WIDTHS[name]] for name, text in texts.items()}
        if cleaned != texts:
            kinds.filter(pk=kind).update(**cleaned)
        for pk, report in reports.items():
            if (clean := redacted(report)) != report:
                samples.filter(pk=pk).update(report=msgspec.json.encode(clean).decode())
