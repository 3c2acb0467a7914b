"""The Django project of the soak ``mail-out``: see ``soaks.mail_out``."""
