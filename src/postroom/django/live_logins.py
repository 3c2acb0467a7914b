"""Revokes the tokens for live events when Django ends a login or takes a permission away. The tokens' lease covers
what cannot be seen here, such as ``QuerySet.update()`` or a deleted session."""

import logging
import secrets
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import sync_to_async
from django.apps import apps
from django.contrib.auth import SESSION_KEY, get_user_model
from django.contrib.auth.signals import user_logged_in, user_logged_out
from django.db import DatabaseError, transaction
from django.db.models.signals import m2m_changed, post_delete, post_save, pre_delete, pre_save

from postroom.base.system.suites import in_test_environment
from postroom.errors import PostroomError, SettingsError, Unsupported
from postroom.extend import broker, setting
from postroom.live.send import revoke_session, revoke_users

if TYPE_CHECKING:
    from django.http import HttpRequest

SESSION: Final = "postroom_live"
"""The session's entry that identifies it for live events. Django's session key may change during a login."""

_ACCESS_FIELDS: Final = frozenset({"password", "is_active", "is_staff", "is_superuser"})

log = logging.getLogger("postroom")


def connect_receivers() -> None:
    """Connects the signal receivers. Every process needs them, because commands and workers change users too."""
    relations = _relations().values()
    user_logged_in.connect(_log_in)
    user_logged_out.connect(_log_out)
    for model in apps.get_models():
        if issubclass(model, get_user_model()):  # a proxy model sends signals in its own name
            pre_save.connect(_before_save, model)
            post_save.connect(_after_save, model)
            post_delete.connect(_revoke_affected, model)
        elif any(issubclass(model, field.related_model) for field in relations):
            pre_delete.connect(_revoke_affected, model)
    for field in relations:
        m2m_changed.connect(_before_removal, field.remote_field.through)


def _relations() -> dict[str, Any]:
    """Returns the fields through which users get groups and permissions, by their lookups. A custom user model may
    lack them, or have groups of its own."""
    fields: Any = get_user_model()._meta.many_to_many
    relations = {field.name: field for field in fields if field.name in ("groups", "user_permissions")}
    if "groups" in relations:
        for field in relations["groups"].related_model._meta.many_to_many:
            if field.name == "permissions":
                relations["groups__permissions"] = field
    return relations


def revoke_on_flush(session: Any) -> None:
    """Makes a request's session revoke its tokens when it is flushed. ``login()`` flushes another user's session
    before it sends a signal, and reading each session in advance would cost every request a query."""
    flush = session.flush

    def flush_and_revoke() -> None:
        user = session.get(SESSION_KEY)
        name = session.get(SESSION, "")
        flush()
        if user is not None:
            _revoke([user], name)

    session.flush = flush_and_revoke
    session.aflush = lambda: sync_to_async(flush_and_revoke)()


def _log_in(request: HttpRequest | None, **_: object) -> None:
    if request is not None and hasattr(request, "session") and setting("live_audiences") is not None:
        request.session.setdefault(SESSION, secrets.token_urlsafe(9))  # it may log in a second time


def _log_out(request: Any, user: Any, **_: object) -> None:
    """Revokes this session's tokens and has the cookie deleted, which disconnects the browser's other tabs but not
    the user's other devices."""
    if request is None or user is None or setting("live_audiences") is None:
        return
    request.live_logout = True
    if not hasattr(request, "session"):
        _revoke([user.pk])
    elif not hasattr(request, "live_since") or str(request.session.get(SESSION_KEY)) != str(user.pk):
        # The flush revokes only for the session's own user, who may be impersonating this one.
        _revoke([user.pk], request.session.get(SESSION, ""))


def _before_save(sender: Any, instance: Any, using: str, update_fields: frozenset[str] | None, **_: object) -> None:
    saved = _ACCESS_FIELDS if update_fields is None else _ACCESS_FIELDS & update_fields
    if not saved or instance.pk is None or setting("live_audiences") is None:
        return
    stored = sender._base_manager.using(using).filter(pk=instance.pk).first()
    if stored is not None and any(getattr(stored, name, None) != getattr(instance, name, None) for name in saved):
        instance._postroom_access_changes = True


def _after_save(instance: Any, using: str, **_: object) -> None:
    if vars(instance).pop("_postroom_access_changes", False):
        _revoke_affected(instance, using)


def _before_removal(instance: Any, action: str, model: Any, pk_set: set[Any] | None, using: str, **_: object) -> None:
    """Receives the changes of users' groups and permissions, and of groups' permissions, from either side."""
    if action == "pre_remove" and issubclass(model, get_user_model()):
        _revoke_on_commit(pk_set or (), using)
    elif action in ("pre_remove", "pre_clear"):
        _revoke_affected(instance, using)


def _revoke_affected(instance: Any, using: str, **_: object) -> None:
    """Revokes the tokens of a user, of a group's members, or of all who have a permission."""
    if isinstance(instance, get_user_model()):
        _revoke_on_commit([instance.pk], using)
    users = get_user_model()._base_manager.using(using).values_list("pk", flat=True)
    for lookup, field in _relations().items():
        if isinstance(instance, field.related_model):
            _revoke_on_commit(users.filter(**{lookup: instance}).distinct(), using)


def _revoke_on_commit(users: Iterable[object], using: str) -> None:
    if setting("live_audiences") is not None and (ids := list(users)):
        transaction.on_commit(partial(_revoke, ids), using)


def _revoke(users: list[object], session: str = "") -> None:
    """Revokes all tokens of these users, or only those of one user's session if that has a name. A failure is only
    logged, because it is no reason to keep a login or a permission."""
    if in_test_environment() and not _has_broker():
        return  # No live server listens, and a thread would go on trying to publish this during later tests.
    try:
        with transaction.atomic():  # so that it waits in the outbox while the broker is unavailable
            if session:
                revoke_session(users[0], session)
            else:
                revoke_users(users)
    except (PostroomError, DatabaseError) as error:
        log.warning("users such as %s may receive live events until their tokens expire: %s", users[0], error)


def _has_broker() -> bool:
    """Returns whether the settings name a broker that this process may use. It does not connect."""
    try:
        broker()
    except SettingsError, Unsupported:  # The latter is raised on Windows.
        return False
    return True
