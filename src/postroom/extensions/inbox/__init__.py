"""The table ``postroom_inbox``, in which ``once=True`` and ``Run.once`` record what they have done."""
