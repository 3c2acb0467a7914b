"""The signal that announces errors, for example to post them in a chat channel. A worker sends it, so connect
receivers in a module ``workers.py``. An exception in a receiver is logged, and does not prevent the mail.
Receivers run outside a transaction."""

from django.dispatch import Signal

errors_reported = Signal()
"""Sent with ``errors``, a list of ``models.ErrorKind``, and ``digest``. ``digest`` is False for errors that are new
or have returned, and True for the daily list of known errors that have occurred again."""
