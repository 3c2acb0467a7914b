"""Reads the application's users, which may be models, dicts, or just names or ids."""

from typing import Any

from postroom.errors import PostroomError
lazy from postroom.live.users import UserFields


def logged_in(user: Any) -> bool:
    """Returns whether ``user`` is true and, if it has these fields, ``is_authenticated`` and ``is_active``. This
    excludes the anonymous users of Flask-Login and Starlette."""
    states = ("is_authenticated", "is_active")
    return bool(user) and all(_fields(user).get(name) is None or flag(user, name) for name in states)


def flag(user: Any, name: str) -> bool:
    """Returns whether this attribute, key or method of the user gives True. A text such as "false" does not count."""
    return _fields(user).get(name) in (True,)


def name_of(user: Any) -> str:
    """Returns a user's name for the log: the username, email address, name or id, or else the name of the class. It
    is never ``str()`` of a model, which may contain the hash of a password."""
    names = ("username", "email", "name", "display_name", "pk", "id", "get_id")
    return _fields(user).first(*names) or type(user).__name__


def id_of(user: Any) -> str:
    """Returns a user's id. Raises PostroomError if there is none."""
    user_id = _fields(user).id()
    if not user_id:
        raise PostroomError(f"live events need the id of this {type(user).__name__}: give it an attribute id")
    return user_id


def _fields(user: Any) -> UserFields:
    return UserFields(user)
