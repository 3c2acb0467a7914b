from postroom.processors import config


class PresenceConfig(config.ProcessorConfig):
    name = "postroom.processors.presence"
    label = "presence"
    verbose_name = "Presence"
    is_only_shared = True
    has_rows_of_users = True
