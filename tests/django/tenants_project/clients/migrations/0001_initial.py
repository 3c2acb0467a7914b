from django.db import migrations, models


class Migration(migrations.Migration):
    operations = (
        migrations.CreateModel(
            "Client",
            [("id", models.BigAutoField(primary_key=True)), ("schema_name", models.CharField(max_length=63))],
        ),
        migrations.CreateModel(
            "Domain",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("domain", models.CharField(max_length=253)),
                ("is_primary", models.BooleanField()),
                ("tenant", models.ForeignKey("clients.Client", models.CASCADE)),
            ],
        ),
    )
