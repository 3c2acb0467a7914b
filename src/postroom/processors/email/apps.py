from importlib import import_module

from postroom.processors import config

import_module(".checks", __package__)  # It registers the system check. An import statement may be lazy.


class EmailConfig(config.ProcessorConfig):
    name = "postroom.processors.email"
    label = "postroom_email"
    verbose_name = "Email"
