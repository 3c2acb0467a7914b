from postroom.processors import config

from . import checks  # noqa: F401 - registers the system check


class EmailConfig(config.ProcessorConfig):
    name = "postroom.processors.email"
    label = "postroom_email"
    verbose_name = "Email"
