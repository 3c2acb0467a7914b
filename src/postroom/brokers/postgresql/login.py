"""Logging in with a password that expires, such as an IAM token or a credential from Vault."""

from collections.abc import Callable
from typing import Any

import psycopg

from postroom.base.url import split, without_login
lazy from postroom.brokers import secrets_file


class Credentials:
    """The user and the password for new connections. Any thread may use it.

    ``secrets``: the file with the password, which is read for each connection. ``current_url`` returns the broker's
    URL as the application would give it now. It is only called after the server has refused a login, because that may
    be slow, or create a credential."""

    def __init__(self, url: str, secrets: str | None, current_url: Callable[[], str] | None) -> None:
        self._url = url
        self._secrets = secrets
        self._current_url = current_url

    def connect[T](self, connect: Callable[..., T]) -> T:
        """Calls ``connect`` with the credentials as keyword arguments, and returns its result. If the server refuses
        them and there is no secrets file, asks the application for its current credentials, and tries once more if
        they differ. Exceptions propagate."""
        if self._secrets:
            return connect(password=secrets_file.read_password(self._secrets, "postgresql_password"))
        tried = self._url
        try:
            return connect(**self._credentials(tried))
        except psycopg.OperationalError as error:
            if not _is_refusal(error) or not self._renew(tried):
                raise
        return connect(**self._credentials(self._url))

    def _credentials(self, url: str) -> dict[str, Any]:
        parts = split(url)
        # An option of the URL takes precedence over its login, and the connection string has it already.
        options = {option.partition("=")[0] for option in parts.query.split("&")}
        login = {"user": parts.user, "password": parts.password}
        return {name: value for name, value in login.items() if value and name not in options}

    def _renew(self, refused: str) -> bool:
        """Fetches the application's current URL, unless another thread has, and adopts it if only the login has
        changed. Returns whether the URL now differs from the ``refused`` one."""
        if self._url == refused and self._current_url is not None:
            try:
                current = self._current_url()
            except Exception as error:
                # Only the type is quoted, because the application's own message may contain a secret.
                raise psycopg.OperationalError(
                    f"the password was refused, and asking the application for another raised {type(error).__name__}"
                ) from error
            if without_login(current) == without_login(refused):  # never send one server's password to another
                self._url = current
        return self._url != refused


def _is_refusal(error: psycopg.OperationalError) -> bool:
    """Returns whether a connection failed at the login: the server asked for a password, or reported failed
    authentication. The message counts too because, with several hosts, ``pgconn`` only describes the last."""
    pgconn = error.pgconn
    asked = pgconn is not None and (pgconn.used_password or pgconn.needs_password)
    return asked or "authentication failed" in str(error)
