"""The jobs of ``blocked``, on a system whose system calls Postroom cannot read."""

from postroom.base.system import system_calls

from . import blocked  # noqa: F401

system_calls._kinds_by_number = dict
