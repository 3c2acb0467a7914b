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
    risks = [
        (id, finding.what, finding.remedy)
        for id, finding in (
            ("postroom.W006", diagnose_password_in_url(current)),
            ("postroom.W007", diagnose_secrets_file(current)),
            *broker.risks(),
        )
        if finding is not None
    ]
    for name in ("STATIC_ROOT", "MEDIA_ROOT"):
        root = getattr(django_settings, name)
        if broker.file is not None and root and broker.file.is_relative_to(Path(root).resolve()):
            what = f"{broker.file}, which has all queues, is in {name}, which everybody can download"
            risks.append(("postroom.W010", what, "put it elsewhere, and move the file"))
            break
    extend.current().extensions.load_integrations()
    findings = [each for each in diagnose_extensions(None) if each.level != "ok"]
    risks += [("postroom.W014", f"{each.about}: {each.what}", each.remedy) for each in findings]
    return [Warning(f"{what[0].upper()}{what[1:]}.", hint=hint, obj="POSTROOM", id=id) for id, what, hint in risks]
