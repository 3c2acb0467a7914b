"""A module whose step has the same name as that of another module."""

from .journal import perform


def send(order):
    return perform("sms")
