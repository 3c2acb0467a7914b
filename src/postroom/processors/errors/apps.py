from postroom.processors import config


class ErrorsConfig(config.ProcessorConfig):
    name = "postroom.processors.errors"
    label = "postroom_errors"
    verbose_name = "Errors"
    is_only_shared = True
