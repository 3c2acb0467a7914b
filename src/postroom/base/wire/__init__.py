"""The wire format: an event's body and headers, and the codec for typed payloads."""
