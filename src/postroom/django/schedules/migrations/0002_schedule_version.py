from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("postroom_schedules", "0001_initial"),)

    operations = (migrations.AddField("schedule", "version", models.PositiveIntegerField(editable=False, null=True)),)
