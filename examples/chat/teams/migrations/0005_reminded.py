# ruff: noqa: RUF012
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("teams", "0004_notified"),
    ]

    operations = [
        migrations.AddField(
            model_name="invitation",
            name="reminded",
            field=models.DateTimeField(null=True),
        ),
    ]
