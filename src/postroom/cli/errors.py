class UsageError(Exception):
    """A command was given wrong arguments. The message says how to correct them. The exit status is 2."""
