from django.apps import AppConfig

from postroom.extend import current


class SchedulesConfig(AppConfig):
    name = "postroom.django.schedules"
    label = "postroom_schedules"
    default_auto_field = "django.db.models.BigAutoField"
    verbose_name = "Schedules"
    is_only_shared = True  # See the system check postroom.E012.

    def ready(self) -> None:
        from .extension import StoredSchedules  # it imports models

        current().extensions.install_once(StoredSchedules())
