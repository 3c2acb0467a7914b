"""Prepares the database, and enqueues as many calls as the argument says."""

import os
import sys

if "DJANGO_SETTINGS_MODULE" in os.environ:
    import django
    from django.core.management import call_command
    from django.db import connection

    django.setup()
    call_command("migrate", verbosity=0)
    connection.cursor().execute("CREATE TABLE visits (page integer)")

from .workers import scarce

scarce.enqueue_many([()] * int(sys.argv[1]))
