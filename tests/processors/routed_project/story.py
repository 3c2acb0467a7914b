"""Uses every bundled app as a project does, with real commits. A test runs it behind each router."""
# ruff: noqa: E402 - models are imported after django.setup()

import json
import os
import re
import time
import unittest
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path

import django

django.setup()

import routed_app
from django.apps import apps
from django.conf import settings
from django.contrib.auth import SESSION_KEY
from django.contrib.auth.models import User
from django.contrib.sessions.backends.db import SessionStore
from django.core import mail
from django.core.management import call_command
from django.db import connections, router
from django.test import RequestFactory
from django.urls import resolve
from routed_settings import BUNDLED, LAYOUT, ROUTED, Replica

from postroom import Tick, cancel_event, queue_json_publish
from postroom.base.text.matching import Value
from postroom.core.runtime.runtime import broker
from postroom.django.models import Inbox
from postroom.django.schedules.models import Schedule
from postroom.operate.events.erase import erase_value
from postroom.processors.activity.models import UserActivity, UserActivityInterval
from postroom.processors.activity.queues import Views, user_activity
from postroom.processors.email import notifications
from postroom.processors.errors import collect, source_maps
from postroom.processors.errors.models import ErrorKind
from postroom.processors.errors.queues import ErrorOccurrences, Frame, RaisedException, Report, browser_errors
from postroom.processors.inbound_mail.accept import accept
from postroom.processors.inbound_mail.addresses import address_for, bounce_address
from postroom.processors.inbound_mail.bounces import bounces
from postroom.processors.presence import status
from postroom.processors.presence.queues import Changes, presence
from postroom.processors.push import devices
from postroom.processors.push.notifications import Notification, push
from postroom.processors.slow_queries.models import SlowQuery
from postroom.processors.slow_queries.queues import SlowQueryReport, slow_queries
from postroom.testing import PostroomMixin
from testbed.push_services import PushServices
from tests.cleaning import delete_expired_rows

ADA = "ada@example.com"
MODELS = [model for model in apps.get_models() if model._meta.app_config.name in BUNDLED]


def stored(model):
    """Returns the model's rows in the database to which it is written."""
    return model.objects.using(router.db_for_write(model))


class Story(PostroomMixin, unittest.TestCase):
    def runTest(self):  # noqa: N802 - This is unittest's name for the only test of a class.
        self.migrate()
        filled_tables = set()

        def record_insert(execute, sql, params, many, context):
            filled_tables.update(re.findall(r'^INSERT (?:OR IGNORE )?INTO "?(\w+)', sql))
            return execute(sql, params, many, context)

        for alias in {router.db_for_write(model) for model in MODELS}:
            connections[alias].execute_wrappers.append(record_insert)
        mail.outbox = []
        self.ada = User.objects.create(username="ada", email=ADA, is_superuser=True)
        self.session = SessionStore()
        self.session[SESSION_KEY] = str(self.ada.pk)
        Replica.has_caught_up = True  # Django looks for a free key there.
        self.session.create()
        Replica.has_caught_up = False
        for name in vars(Story):
            if name.startswith("use_"):
                with self.subTest(name):
                    getattr(self, name)()
        unused_tables = {model._meta.db_table for model in MODELS} - filled_tables
        assert not unused_tables, f"add a step to this story that fills {unused_tables}"
        self.erase_and_clean_up()

    def migrate(self):
        for alias in ("first",) if LAYOUT == "replica" else ("default", "second"):
            if alias == "second" and LAYOUT == "migrated-app-by-app":  # It may have an inbox, but has none.
                for app in django.apps.apps.get_app_configs():
                    if app.name in ROUTED and app.models:
                        call_command("migrate", app.label, database=alias, verbosity=0)
                continue
            call_command("migrate", database=alias, verbosity=0)
            call_command("check", databases=[alias], fail_level="WARNING")

    def request(self, method, path, *arguments, **options):
        """Calls a view without Django's middleware, which would look for the user on the replica."""
        request = getattr(RequestFactory(), method)(path, *arguments, **options)
        request.user, request.session = self.ada, self.session
        request._dont_enforce_csrf_checks = True
        view = request.resolver_match = resolve(request.path)
        response = view.func(request, **view.kwargs)
        assert response.status_code < 400, response.content
        return response.content.decode()

    def use_activity(self):
        for event_id in ("first", "second", "second"):
            views = [Views(str(self.ada.pk), "/orders/", "", count=2, last=time.time())]
            queue_json_publish(user_activity, views, event_id=event_id)
            self.drain()
        assert stored(UserActivity).get().count == 4
        assert stored(UserActivityInterval).count() == 1
        Replica.has_caught_up = True  # The report is the one thing that a replica serves.
        report = self.request("get", "/activity/")
        Replica.has_caught_up = False
        assert "/orders/" in report
        if LAYOUT == "second-database":  # Only one transaction for both survives a crash.
            assert Inbox.objects.using("second").filter(queue=user_activity.name).count() == 2

    def use_slow_queries(self):
        for _ in range(2):
            report = SlowQueryReport("SELECT ?", 1, 0.5, time.time(), "/", str(self.ada.pk), "")
            queue_json_publish(slow_queries, [report])
            self.drain()
        query = stored(SlowQuery).get()
        assert query.count == 2
        assert query.kind in self.request("get", "/slow_queries/")
        assert "ada" in self.request("get", query.get_absolute_url())

    def use_errors(self):
        for _ in range(2):
            collect.collect({"message": "out of paper", "user": {"id": self.ada.pk}})
            collect.publish_errors()
            self.drain()
        error = stored(ErrorKind).get()
        assert error.count == 2
        assert mail.outbox[0].subject == "New error: out of paper"
        assert "out of paper" in self.request("get", error.get_absolute_url())
        self.request("post", error.get_absolute_url())
        assert "out of paper" in self.request("get", "/errors/?resolved")

    def use_source_maps(self):
        Path("built.js").write_text("fail()")
        Path("built.js.map").write_text('{"version": 3, "sources": ["cart.js"], "names": [], "mappings": "AAAA"}')
        source_maps.store(Path("built.js"), Path("built.js.map"))
        debug_id = json.loads(Path("built.js.map").read_text())["debugId"]
        exception = RaisedException("TypeError", "", [Frame("built.js", "", 2, 1, debug_id=debug_id)])
        report = Report("1", time.time(), "javascript", "", [exception])
        queue_json_publish(browser_errors, ErrorOccurrences("kind", report, 1, time.time(), public=True))
        self.drain()
        assert stored(ErrorKind).get(public=True).place.startswith("cart.js")

    def use_large_mail(self):
        attachment = ("invoice.pdf", bytes(1_100_000), "application/pdf")
        mail.EmailMessage("Your invoice", "", to=[ADA], attachments=[attachment]).send()
        self.drain()
        assert mail.outbox[-1].subject == "Your invoice"

    def use_unsubscriptions(self):
        self.request("post", notifications.unsubscribe_link(ADA, "news").replace("/unsubscribe/", "/email/"))
        assert not notifications.is_subscribed(ADA, "news")
        assert notifications.send_notifications([mail.EmailMessage("News", "", to=[ADA])], "news") == 0

    def use_presence(self):
        user = str(self.ada.pk)
        queue_json_publish(presence, Changes("server", came=[user]))
        self.drain()
        assert status.online([user]) == {user}
        status.hide(user)
        status.show(user)
        status.hide(user)
        assert [event.payload["online"] for event in self.live_events()] == [[user], [], [user], []]

    def use_push(self):
        with PushServices(Path.cwd()) as services:
            os.environ.update(services.environment)
            for name, value in services.settings.items():
                setattr(settings, name, value)
            devices.register_apns(self.ada, "a1" * 32)
            self.request("post", "/push/", services.subscription("ada"), content_type="application/json")
            assert not json.loads(self.request("get", "/push/"))["renew"]
            for title in ("Lunch?", "Dinner?"):
                push([self.ada, *map(str, range(-30, 0))], Notification(title, tag="meal"))
            self.drain()
            assert [received.title for received in services.received] == ["Dinner?", "Dinner?"]
            devices.switch_off(self.ada)
            assert not devices.is_on(self.ada)
            push(self.ada, Notification("Breakfast?"))
            self.drain()
            assert len(services.received) == 2

    def use_tasks(self):
        finished, cancelled = routed_app.greet.enqueue(ADA), routed_app.greet.enqueue("nobody")
        cancel_event("tasks.default", cancelled.id)
        self.drain()
        finished.refresh()
        cancelled.refresh()
        assert finished.return_value == f"Hello, {ADA}"
        assert (cancelled.status, len(cancelled.errors)) == ("FAILED", 1)

    def use_schedules(self):
        schedule = Schedule.objects.create(name="Remind", queue="remind", payload={"number": 7}, every="1d")
        Schedule.objects.update(next=schedule.next - timedelta(days=1))
        for _ in range(2):
            queue_json_publish("schedules", Tick(datetime.now(UTC)))
            self.drain()
        assert routed_app.reminders == [7]

    def use_inbound_mail(self):
        accept(ADA, [address_for(stored(Schedule).get(), self.ada)], f"From: {ADA}\n\nme".encode())
        self.drain(raises=False)
        assert routed_app.senders == ["ada", "ada"]
        assert stored(Schedule).get().name == "Remind me"
        accept("", [bounce_address(self.ada)], f"From: MAILER-DAEMON\n\n{ADA}: no such user".encode())
        self.drain()
        assert bounces(ADA)

    def erase_and_clean_up(self):
        counts = erase_value(broker(), Value(ADA), delete=True).counts
        app_names = {model._meta.app_config.name for model in MODELS} - {"postroom.django.schedules"}
        assert {f"rows of {name}" for name in app_names} <= counts.keys(), counts
        assert not erase_value(broker(), Value(ADA), delete=False).counts
        stored(SlowQuery).update(last_seen=0)
        for name in app_names:
            delete_expired_rows(getattr(import_module(f"{name}.keep"), "expired", list))
        assert not stored(SlowQuery).exists()


if __name__ == "__main__":
    unittest.main()
