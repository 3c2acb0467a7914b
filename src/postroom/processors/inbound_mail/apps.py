from postroom.processors import config


class InboundMailConfig(config.ProcessorConfig):
    name = "postroom.processors.inbound_mail"
    label = "inbound_mail"
    verbose_name = "Inbound mail"
    is_only_shared = True
