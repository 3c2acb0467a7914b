from postroom.processors import config


class ActivityConfig(config.ProcessorConfig):
    name = "postroom.processors.activity"
    label = "activity"
    verbose_name = "Activity"
    has_rows_of_users = True
