"""How ``postroom deploy`` starts the programs of a project, and where they write."""

import json
import os
import sys
from pathlib import Path

from django.apps import apps
from django.conf import settings as django_settings

from postroom.base.settings import DJANGO
from postroom.extend import settings
from postroom.operate.deploy.plan import Programs

from .manage import VARIABLE, started_by


def programs() -> Programs:
    """Returns how this project's programs are started: by its ``manage.py``, if it has one."""
    base_dir = settings().base_dir
    manage = started_by() or [f"{base_dir}/manage.py"]
    by_module = manage[0] == "-m"  # which is found from the current folder
    directory = str(Path.cwd()) if by_module else base_dir
    has_manage = by_module or Path(manage[0]).exists()
    command = [sys.executable, *manage] if has_manage else [sys.executable, "-m", "django"]
    variables = ("DJANGO_SETTINGS_MODULE", "DJANGO_CONFIGURATION")  # the latter by django-configurations
    # Many projects call their settings `config.settings`, so the folder gives the name.
    folder = Path(manage[0]).parent if manage[0].endswith(".py") else Path(directory)
    variant = _settings_variant()
    worker_command = json.dumps([*manage, "postroom", "worker"])
    return Programs(
        name=f"{folder.name}-{variant}" if variant else folder.name,
        variant=variant,
        command=command if has_manage else [sys.executable, "-m", "postroom"],
        app=[] if has_manage else [f"--app={DJANGO}"],
        directory=directory,
        environment={name: os.environ[name] for name in variables if name in os.environ},
        import_environment={VARIABLE: worker_command} if has_manage else {},
        written=_find_writable_folders(),
        mail_server=[*command, "mail_server"] if apps.is_installed("postroom.processors.inbound_mail") else [],
    )


def _settings_variant() -> str:
    """Returns ``staging`` for the settings ``config.settings.staging``, and "" for ``config.settings``."""
    parts = os.environ.get("DJANGO_SETTINGS_MODULE", "").split(".")[1:]
    return "-".join(part for part in parts if part != "settings")


def _find_writable_folders() -> list[str]:
    databases = django_settings.DATABASES.values()
    files = [database["NAME"] for database in databases if database.get("ENGINE", "").endswith("sqlite3")]
    folders = [Path(file).absolute().parent for file in files if file and ":memory:" not in str(file)]
    if django_settings.MEDIA_ROOT:
        folders.append(Path(django_settings.MEDIA_ROOT).absolute())
    return [str(folder) for folder in folders]
