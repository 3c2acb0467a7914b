from postroom.operate.events.calls import MAX_LENGTH, DisplayedCall, describe_call

__all__ = ["MAX_LENGTH", "DisplayedCall", "describe_call"]
