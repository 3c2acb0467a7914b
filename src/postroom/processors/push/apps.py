from django.contrib.auth.signals import user_logged_out

from postroom.processors import config


class PushConfig(config.ProcessorConfig):
    name = "postroom.processors.push"
    label = "postroom_push"
    verbose_name = "Push"

    def ready(self) -> None:
        from .devices import signed_out

        super().ready()
        user_logged_out.connect(signed_out, dispatch_uid="postroom.push")
