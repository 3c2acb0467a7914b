"""The subcommands (verbs) of ``postroom`` and ``manage.py postroom``, one module each."""
