"""The abilities of a broker that follow from its URL, so that a caller can ask without importing the broker."""


def keeps_lines(url: str) -> bool:
    """Returns whether the broker for ``url`` sorts events into lines. Only RabbitMQ does not."""
    return not url.lower().startswith("amqp")
