# ruff: noqa: RUF012
from django.db import migrations, models

from postroom.processors.config import free_table


class Migration(migrations.Migration):
    dependencies = [("postroom_push", "0001_initial")]

    operations = [
        migrations.CreateModel(
            name="Login",
            fields=[
                ("digest", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("user", models.CharField(db_index=True, max_length=64)),
                ("session", models.CharField(blank=True, db_index=True, max_length=128)),
                ("expires", models.FloatField()),
            ],
            options={"db_table": free_table("push_login")},
        ),
        migrations.CreateModel(
            name="InFlight",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("batch", models.UUIDField(db_index=True)),
                ("device", models.BigIntegerField()),
                ("identity", models.CharField(max_length=32)),
                ("sent", models.FloatField()),
                ("expires", models.FloatField()),
            ],
            options={"db_table": free_table("push_in_flight")},
        ),
    ]
