# ruff: noqa: RUF012
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("teams", "0005_reminded"),
    ]

    operations = [
        migrations.AddField(
            model_name="invitation",
            name="in_a_row",
            field=models.PositiveSmallIntegerField(default=1),
        ),
    ]
