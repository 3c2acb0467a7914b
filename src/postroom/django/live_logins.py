"""Revokes the tokens for live events when Django ends a login. The tokens' lease covers what cannot be seen here,
such as ``QuerySet.update()`` or a deleted session."""

import logging
import secrets
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import sync_to_async
from django.apps import apps
from django.contrib.auth import SESSION_KEY, get_user_model
from django.contrib.auth.signals import user_logged_in, user_logged_out
from django.db import DatabaseError, transaction
from django.db.models.signals import post_delete, post_save, pre_save

from postroom.errors import PostroomError, SettingsError, Unsupported
from postroom.extend import broker, settings_without_broker
from postroom.extensions.django_guard import in_test_environment
from postroom.live.send import revoke, revoke_session

if TYPE_CHECKING:
    from django.http import HttpRequest

SESSION: Final = "postroom_live"
"""The session's entry that identifies it for live events. Django's session key may change during a login."""

_CREDENTIALS: Final = frozenset({"password", "is_active"})

log = logging.getLogger("postroom")


def connect_receivers() -> None:
    """Connects the signal receivers. Every process needs them, because commands and workers change users too."""
    user_logged_in.connect(_log_in)
    user_logged_out.connect(_log_out)
    for model in apps.get_models():
        if issubclass(model, get_user_model()):  # a proxy model sends signals in its own name
            pre_save.connect(_before_save, model)
            post_save.connect(_after_save, model)
            post_delete.connect(_revoke_on_commit, model)


def revoke_on_flush(session: Any) -> None:
    """Makes a request's session revoke its tokens when it is flushed. ``login()`` flushes another user's session
    before it sends a signal, and reading each session in advance would cost every request a query."""
    flush = session.flush

    def flush_and_revoke() -> None:
        user = session.get(SESSION_KEY)
        name = session.get(SESSION, "")
        flush()
        if user is not None:
            _revoke(user, name)

    session.flush = flush_and_revoke
    session.aflush = lambda: sync_to_async(flush_and_revoke)()


def _log_in(request: "HttpRequest | None", **_: object) -> None:
    if request is not None and hasattr(request, "session") and settings_without_broker().live_audiences is not None:
        request.session.setdefault(SESSION, secrets.token_urlsafe(9))  # it may log in a second time


def _log_out(request: Any, user: Any, **_: object) -> None:
    """Revokes this session's tokens and has the cookie deleted, which disconnects the browser's other tabs but not
    the user's other devices."""
    if request is None or user is None or settings_without_broker().live_audiences is None:
        return
    request.live_logout = True
    if not hasattr(request, "session"):
        _revoke(user.pk)
    elif not hasattr(request, "live_since") or str(request.session.get(SESSION_KEY)) != str(user.pk):
        # The flush revokes only for the session's own user, who may be impersonating this one.
        _revoke(user.pk, request.session.get(SESSION, ""))


def _before_save(sender: Any, instance: Any, using: str, update_fields: frozenset[str] | None, **_: object) -> None:
    saved = _CREDENTIALS if update_fields is None else _CREDENTIALS & update_fields
    if not saved or instance.pk is None or settings_without_broker().live_audiences is None:
        return
    stored = sender._base_manager.using(using).filter(pk=instance.pk).first()
    if stored is not None and any(getattr(stored, name, None) != getattr(instance, name, None) for name in saved):
        instance._postroom_logins_end = True


def _after_save(instance: Any, using: str, **_: object) -> None:
    if vars(instance).pop("_postroom_logins_end", False):
        _revoke_on_commit(instance, using)


def _revoke_on_commit(instance: Any, using: str, **_: object) -> None:
    if settings_without_broker().live_audiences is not None:
        transaction.on_commit(partial(_revoke, instance.pk), using)


def _revoke(user: object, session: str = "") -> None:
    """Revokes the tokens of a session, or all of the user's if the session has no name. A failure is only logged,
    because it is no reason to stay logged in."""
    if in_test_environment() and not _has_broker():
        return  # No live server listens, and a thread would go on trying to publish this during later tests.
    try:
        with transaction.atomic():  # so that it waits in the outbox while the broker is unavailable
            if session:
                revoke_session(user, session)
            else:
                revoke(user)
    except (PostroomError, DatabaseError) as error:
        log.warning("user %s logged out, but may receive live events until the token expires: %s", user, error)


def _has_broker() -> bool:
    """Returns whether the settings name a broker that this process may use. It does not connect."""
    try:
        broker()
    except (SettingsError, Unsupported):  # The latter is raised on Windows.
        return False
    return True
