"""Identifies the application's users, so that tokens and revocations name them alike."""

import re
from collections.abc import Mapping
from typing import Final
from uuid import UUID
lazy import hashlib

DIGEST_PREFIX: Final = "sha256:"


class UserFields:
    """Reads one of the application's users, which may be a model, a dict, or just a name or an id."""

    def __init__(self, user: object) -> None:
        self._user = user

    def get(self, name: str) -> object:
        """Returns the value of this attribute, key or method, or None."""
        value = self._user.get(name) if isinstance(self._user, Mapping) else getattr(self._user, name, None)
        return value() if callable(value) else value

    def first(self, *names: str) -> str:
        """Returns the first of these fields that has a value, or an empty string. A string, an integer or a UUID
        stands for itself."""
        if isinstance(self._user, str | int | UUID):
            return str(self._user)
        return next((str(value) for name in names if (value := self.get(name)) not in (None, "")), "")

    def id(self) -> str:
        """Returns the user's id, or an empty string."""
        return self.first("pk", "id", "get_id", "username")


def names_to_revoke(user: object) -> list[str]:
    """Returns the names that revoke all of the user's tokens. A mount names a user by id, whereas ``page.token`` uses
    the ``pk`` or else the object's text. That text may list fields such as the hash of a password, so it is replaced
    by its digest unless it is a single word, as an ``ObjectId`` is."""
    user_id = UserFields(user).id()
    text = str(getattr(user, "pk", user))
    if text != user_id and not re.fullmatch(r"[\w.@+-]*", text):
        text = digest(text)
    return list(dict.fromkeys([user_id or text, text]))


def digest(name: str) -> str:
    """Returns the text by which a revocation refers to a name without revealing it."""
    return DIGEST_PREFIX + hashlib.sha256(name.encode()).hexdigest()
