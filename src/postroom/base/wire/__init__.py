"""The wire format: an event's body and headers, and the codec for typed payloads.

``secret`` finds a secret in a payload, and ``encryption``, which only the codec calls, encrypts it. A place that
shows a body to people passes it through ``masked_json``.
"""
