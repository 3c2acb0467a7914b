"""The former place of ``base.databases.dialect``, which ``cli.sql`` still imports."""

from postroom.base.databases.dialect import SQLALCHEMY_VENDORS

__all__ = ["SQLALCHEMY_VENDORS"]
