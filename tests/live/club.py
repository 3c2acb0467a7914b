"""A Django site whose members share rooms, written as the manual describes it. Its arguments are its port, the live
server's port, its folder, the broker and the secret."""

import json
import sys

import django
from django.conf import settings
from django.contrib import auth
from django.core.management import call_command
from django.db import transaction
from django.http import HttpResponse
from django.shortcuts import render
from django.urls import path
from django.utils import timezone
from django.views.decorators.cache import cache_page

from postroom import send_event
from postroom.live import grant, page, revoke

LEASE = 8.0
"""Replaces the five minutes, so that pages renew their tokens during a test."""

PAGE = """{% load postroom %}<!doctype html>
<script>
  for (const kind of ["event", "state"]) {
    document.addEventListener(`live:${kind}`, ({ detail }) => {
      console.info(JSON.stringify([Number(document.querySelector("main").id), kind, detail]));
    });
  }
</script>
<body><main id="{{ number }}"></main>
{% if room == "lobby" %}{% live_events %}{% else %}{% live_events room=room %}{% endif %}"""

rendered_paths = set()


def audiences(request, scope):
    room = scope.get("room", "lobby")
    if room == "cart":
        return [f"cart:{request.session.get('cart')}"]
    if not request.user.is_authenticated or room == "locked":
        return []
    return [f"room:{room}", f"user:{request.user.username}"]


def show_room(request, room, number):
    if (
        request.get_full_path() in rendered_paths
    ):  # a page that tries to reload stays, so that a test can still watch it
        return HttpResponse(status=204)
    rendered_paths.add(request.get_full_path())
    return render(request, "page.html", {"room": room, "number": number})


def cart(request):
    request.session["cart"] = request.GET["name"]
    return render(request, "page.html", {"room": "cart", "number": 0})


@transaction.atomic
def send(request):
    for number, to in json.loads(request.body):
        send_event(number, to=to)
    return HttpResponse()


def account(request, action, name):
    from django.contrib.sessions.models import Session

    users = auth.get_user_model().objects
    match action:
        case "login":
            auth.login(request, users.get_or_create(username=name)[0])
        case "impersonate":
            request.session["impersonates"] = users.create(username=name).pk
        case "logout":
            auth.logout(request)
        case "flush":
            request.session.flush()
        case "expire":
            Session.objects.filter(pk=request.session.session_key).update(expire_date=timezone.now())
        case "password":
            request.user.set_unusable_password()
            request.user.save()
        case "deactivate":
            request.user.is_active = False
            request.user.save()
        case "update":
            users.filter(username=name).update(is_active=False)
        case "delete":
            request.user.delete()
        case "revoke":
            with transaction.atomic():
                revoke(name)
    return HttpResponse()


def impersonation(get_response):
    def middleware(request):
        if "Impersonating" in request.headers:
            request.user = auth.get_user_model().objects.get(pk=request.session["impersonates"])
        return get_response(request)

    return middleware


def main(port, live_port, folder, broker, secret):
    database = {"NAME": f"{folder}/site.db", "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60}}
    templates = {
        "loaders": [("django.template.loaders.locmem.Loader", {"page.html": PAGE})],
        "context_processors": ["django.template.context_processors.request"],
    }
    contrib = [f"django.contrib.{app}" for app in ("auth", "contenttypes", "sessions", "staticfiles")]
    settings.configure(
        DEBUG=True,
        BASE_DIR=folder,
        SECRET_KEY=secret,
        ROOT_URLCONF=__name__,
        STATIC_URL="/static/",
        INSTALLED_APPS=[*contrib, "postroom.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", **database}},
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "OPTIONS": templates}],
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            f"{__name__}.impersonation",
            "postroom.django.live.live_events",
        ],
        POSTROOM={"BROKER": broker, "LIVE_URL": f":{live_port}/live/", "LIVE_AUDIENCES": f"{__name__}.audiences"},
    )
    django.setup()
    grant.LEASE = LEASE
    page.WAIT = page.USABLE = 60.0  # on a loaded machine, a page would otherwise get no position and reload
    urlpatterns.append(path("cached", cache_page(600)(cart)))  # the decorator reads the settings
    call_command("migrate", verbosity=0, skip_checks=True)
    call_command("runserver", port, use_reloader=False, skip_checks=True)


urlpatterns = [
    path("rooms/<room>/<int:number>", show_room),
    path("account/<action>/<name>", account),
    path("cart", cart),
    path("send", send),
]

if __name__ == "__main__":
    main(*sys.argv[1:])
