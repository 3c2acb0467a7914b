"""The shared settings, with the catalogue's models."""

from benchmarks.apps.database_settings import *  # noqa: F403

INSTALLED_APPS = ["postroom.django", "benchmarks.apps.catalogue"]
