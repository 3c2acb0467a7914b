"""Registers devices, or sends notifications to users: ``python -m soaks.apps.pushes FILE`` and
``python -m soaks.apps.pushes TITLE NUMBER [USER …]``. The file has a JSON object for each user: subscription,
iphone, android."""

import json
import sys
from pathlib import Path

import django


def main(first: str, *more: str) -> None:
    django.setup()
    from django.db import transaction

    from postroom.processors.push.devices import register_apns, register_browser, register_fcm
    from postroom.processors.push.models import Device
    from postroom.processors.push.notifications import Notification, push

    if more:
        users = more[1:] or list(Device.objects.values_list("user", flat=True).distinct())
        for number in range(int(more[0])):
            push(users, Notification(f"{first} {number}", "A text. " * 20, url="/"))
        return
    with transaction.atomic():
        for user, line in enumerate(Path(first).read_text().splitlines()):
            given = json.loads(line)
            register_browser(user, given["subscription"])
            register_apns(user, given["iphone"], sandbox=user % 2 == 0)
            register_fcm(user, given["android"])


if __name__ == "__main__":
    main(*sys.argv[1:])
