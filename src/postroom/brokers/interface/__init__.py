"""The parts of ``Broker``, one for each kind of caller. Each states the abilities that its callers may ask about."""
