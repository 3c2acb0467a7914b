"""The application under test: whether it uses Django, and where its handlers are."""

from contextvars import Context, copy_context

lazy from django.conf import settings
lazy from django.urls import set_script_prefix, set_urlconf
lazy from django.utils import timezone, translation

from postroom.base.settings import DJANGO
from postroom.base.system.libraries import imported
from postroom.core.queues import discovery
from postroom.core.runtime.runtime import setting
lazy from postroom.django.apps import import_handlers


def django_is_used() -> bool:
    """Returns whether Django is set up in this process, without importing it."""
    apps = imported("django.apps")
    return apps is not None and bool(apps.apps.ready)


def handler_context() -> Context:
    """Returns the context in which handlers start. It has the test's context variables, but the project's default
    language, time zone and URLs, as in a worker's process."""
    context = copy_context()
    if django_is_used():
        context.run(_use_settings)
    return context


def _use_settings() -> None:
    """Resets this context's language, time zone and URLs to those of Django's settings."""
    translation.deactivate()
    timezone.deactivate()
    set_urlconf(None)
    set_script_prefix(settings.FORCE_SCRIPT_NAME or "/")


def load_handlers() -> None:
    """Imports the handlers of Django's apps, or of the setting ``app``. Otherwise the test must import them
    itself."""
    if django_is_used():
        import_handlers()
    elif setting("app") != DJANGO:
        discovery.load_configured()
