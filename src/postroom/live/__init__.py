"""Live events: from the application to every browser that may see them, in order, without gaps.

A token's lease is in ``grant``.
"""

from .send import asend_event, revoke, send_event

__all__ = ["asend_event", "revoke", "send_event"]
