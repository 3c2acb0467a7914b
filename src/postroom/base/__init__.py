"""The vocabulary that every layer may use. Nothing here knows a broker, a declared queue or a running event."""
