from django.contrib.auth.signals import user_logged_in, user_logged_out

from postroom.processors import config


class PushConfig(config.ProcessorConfig):
    name = "postroom.processors.push"
    label = "postroom_push"
    verbose_name = "Push"
    has_rows_of_users = True

    def ready(self) -> None:
        from .logins import unregister_on_login, unregister_on_logout

        super().ready()
        user_logged_out.connect(unregister_on_logout, dispatch_uid="postroom.push")
        user_logged_in.connect(unregister_on_login, dispatch_uid="postroom.push")
