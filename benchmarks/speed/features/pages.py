"""The CPU time of a small page with ``{% live_events %}``, to that of the same page without live events."""

from benchmarks.speed.features.trial import Row, Timer, Trial, cpu_timer, warmed

APP = "benchmarks.apps.features.pages"
LOGIN_MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]


def live_page(trial: Trial) -> None:
    _set_up_django()
    plain = _visitor("/plain", LOGIN_MIDDLEWARE)
    live = _visitor("/live", [*LOGIN_MIDDLEWARE, "postroom.django.live.live_events"])
    trial.compare(warmed(live), warmed(plain), goal=1.7, most=7)


def _set_up_django() -> None:
    import django
    from django.conf import settings
    from django.core.management import call_command

    from benchmarks.apps.features import settings as project

    values = {name: value for name, value in vars(project).items() if name.isupper()}
    values["POSTROOM"] |= {"LIVE_AUDIENCES": f"{APP}.audiences"}
    templates = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
    settings.configure(**values, ROOT_URLCONF=APP, TEMPLATES=templates)
    django.setup()
    call_command("migrate", verbosity=0)


def _visitor(path: str, middleware: list[str]) -> Timer:
    from django.conf import settings
    from django.contrib.auth.models import User
    from django.test import Client

    settings.MIDDLEWARE = middleware  # A client loads it at its first request.
    client = Client()
    client.force_login(User.objects.get_or_create(username="maria")[0])
    if b"Hello maria" not in client.get(path).content:
        raise RuntimeError(f"{path} does not greet its user")
    return cpu_timer(lambda: client.get(path), calls=50)


ROWS = {"live-page": Row(live_page)}
