"""A Django site with a page for each room. Its arguments are its port, its folder, the broker and the secret."""

import sys
from typing import Any

import django
from django.conf import settings
from django.contrib import auth
from django.core.management import call_command
from django.http import HttpResponse
from django.template import Engine, RequestContext
from django.urls import path

PAGE = """{% load postroom %}<!doctype html><title>{{ request.method }}</title>
<body>{% if room %}{% live_events room=room %}{% else %}{% live_events %}{% endif %}
<form method="post"><button>Order</button></form>"""


def audiences(request: Any, scope: dict[str, str]) -> list[str]:
    user = request.user
    return [f"{user.username}:{scope.get('room', 'lobby')}", f"rank:{user.last_name}"] if user.is_active else []


def queues(request: Any) -> list[str]:
    return ["notes"]


def page(request: Any) -> HttpResponse:
    template = Engine(libraries={"postroom": "postroom.django.templatetags.postroom"}).from_string(PAGE)
    return HttpResponse(template.render(RequestContext(request, {"request": request, **request.GET.dict()})))


def run_action(request: Any, action: str, name: str) -> HttpResponse:
    """Runs an action for the named user, and responds with its result."""
    from django.contrib.sessions.models import Session

    from postroom import send_event
    from postroom.django import live
    from postroom.live import grant, revoke
    from postroom.live.send import revoke_session

    users: Any = auth.get_user_model().objects
    user, value = users.get_or_create(username=name)[0], request.GET.get("value")

    def save(**fields: object) -> None:
        vars(user).update(fields)
        user.save()

    actions: dict[str, Any] = {
        "login": lambda: auth.login(request, user),
        "logout": lambda: auth.logout(request),
        "replace": lambda: auth.login(request, users.create(username=f"after-{name}")),
        "password": lambda: save(password=name),
        "deactivate": lambda: save(is_active=False),
        "delete": user.delete,
        "update": lambda: users.filter(pk=user.pk).update(is_active=False),
        "promote": lambda: save(last_name="higher"),
        "revoke": lambda: revoke(user),
        "revoke_session": lambda: revoke_session(user, request.session["postroom_live"]),
        "send": lambda: send_event(value, to=f"{name}:{value.split()[0]}"),
        "expiry": lambda: Session.objects.latest("expire_date").expire_date,
        "lease": lambda: setattr(grant, "LEASE", float(value)),
        "server": lambda: setattr(live, "live_url", lambda: f":{value}/live/"),
    }
    return HttpResponse(str(actions[action]()))


def bearer(request: Any) -> HttpResponse:
    from postroom.django.live import token_response

    request.user = auth.get_user_model().objects.get(username=request.headers["Authorization"].split()[1])
    return token_response(request)


urlpatterns = [path("", page), path("bearer", bearer), path("do/<action>/<name>", run_action)]

if __name__ == "__main__":
    port, folder, broker, secret = sys.argv[1:]
    contrib = [f"django.contrib.{app}" for app in ("auth", "contenttypes", "sessions", "staticfiles")]
    database = {"NAME": f"{folder}/site.db", "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60}}
    settings.configure(
        DEBUG=True,
        BASE_DIR=folder,
        SECRET_KEY=secret,
        ROOT_URLCONF=__name__,
        STATIC_URL="/static/",
        SESSION_SAVE_EVERY_REQUEST=True,
        INSTALLED_APPS=[*contrib, "postroom.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", **database}},
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            "postroom.django.live.live_events",
        ],
        POSTROOM={
            "BROKER": broker,
            "LIVE_ORIGINS": ["https://allowed.example.com"],
            "LIVE_AUDIENCES": "__main__.audiences",
            "LIVE_QUEUES": "__main__.queues",
        },
    )
    django.setup()
    from postroom import Queue

    Queue("notes", str)
    call_command("migrate", verbosity=0, skip_checks=True)
    call_command("runserver", port, use_reloader=False, skip_checks=True)
