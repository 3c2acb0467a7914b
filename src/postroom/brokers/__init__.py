"""The brokers, which store events. Each implements the contract in ``base`` and passes the same conformance suite."""
