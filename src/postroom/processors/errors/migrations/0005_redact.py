# ruff: noqa: RUF012
from django.db import migrations

from postroom.processors.errors.old_data import redact_stored


class Migration(migrations.Migration):
    # One long transaction would keep the site from writing to SQLite. An interrupted run can be repeated.
    atomic = False

    dependencies = [("postroom_errors", "0004_mail")]

    operations = [migrations.RunPython(redact_stored, migrations.RunPython.noop)]
