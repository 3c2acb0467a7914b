"""The system checks of ``manage.py check --deploy``, which ask the doctor. ``checks.py`` registers them."""

from pathlib import Path

from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Warning

from postroom import extend
from postroom.base.system.windows import IS_WINDOWS, NEEDS_WSL
from postroom.extend import new_broker, settings
from postroom.operate.health.doctor import diagnose_extensions, diagnose_password_in_url, diagnose_secrets_file


def check_risks() -> list[CheckMessage]:
    """Reports settings that are not safe in production. The settings must be well-formed."""
    if IS_WINDOWS:
        return [Warning(f"{NEEDS_WSL}.", hint="Run this check where you deploy.", obj="POSTROOM", id="postroom.W018")]
    current = settings()
    broker = new_broker(current.broker)
    findings_with_ids = (
        ("postroom.W006", diagnose_password_in_url(current)),
        ("postroom.W007", diagnose_secrets_file(current)),
        *broker.risks(),
    )
    warnings = [
        _build_warning(check_id, finding.what, finding.remedy)
        for check_id, finding in findings_with_ids
        if finding is not None
    ]
    for name in ("STATIC_ROOT", "MEDIA_ROOT"):
        root = getattr(django_settings, name)
        if broker.file is not None and root and broker.file.is_relative_to(Path(root).resolve()):
            message = f"{broker.file}, which has all queues, is in {name}, which everybody can download"
            warnings.append(_build_warning("postroom.W010", message, "put it elsewhere, and move the file"))
            break
    extend.current().extensions.load_integrations()
    warnings += [
        _build_warning("postroom.W014", f"{finding.about}: {finding.what}", finding.remedy)
        for finding in diagnose_extensions(None)
        if finding.level != "ok"
    ]
    return warnings


def _build_warning(check_id: str, message: str, hint: str) -> CheckMessage:
    return Warning(f"{message[0].upper()}{message[1:]}.", hint=hint, obj="POSTROOM", id=check_id)
