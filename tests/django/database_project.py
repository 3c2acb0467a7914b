"""Creates a Django project with a given database."""

from pathlib import Path

from tests.django.sites import Site


def project(folder: Path, database: dict[str, object], settings: str = "") -> Site:
    """Returns a site with this default database. ``settings`` is appended to its settings module."""
    (folder / "its_settings.py").write_text(
        f"from conf.settings import *\nDATABASES = {{'default': {database!r}}}\n{settings}"
    )
    site = Site(folder)
    site.env |= {"PYTHONPATH": str(folder), "DJANGO_SETTINGS_MODULE": "its_settings"}
    site.env["PROJECT_BROKER"] = f"sqlite:///{folder}/postroom.db"
    return site
