"""Registers users' devices, and decides which of them may receive notifications."""

import hashlib
import logging
import re
import time
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import urlsplit

from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.db.models import Exists, OuterRef
from django.utils.crypto import constant_time_compare

from postroom.django.toolkit import atomic_for, on_primary
from postroom.processors.users import find_users, id_of

from .logins import ended_logins
from .models import Device, Kind, Login, SwitchedOff
lazy from .signing import public_key as server_key

MAX_DEVICES = 20
"""Devices per user. The most recently registered ones are kept."""

DEFAULT_BROWSER_SERVICES = (
    "fcm.googleapis.com",  # Chrome, and all others that are built on Chromium
    "jmt17.google.com",  # their beta, dev and canary versions
    "updates.push.services.mozilla.com",
    ".push.apple.com",
    ".notify.windows.com",
)
"""The hosts of the browsers' push services. A name that begins with a dot matches all its subdomains."""

log = logging.getLogger("postroom")


def register_browser(user: Any, subscription: Mapping[str, Any]) -> None:
    """Registers a browser. ``subscription`` is what ``toJSON()`` of its PushSubscription returns.

    Raises ValueError if that is malformed, or if its push service is not in the setting PUSH_BROWSER_SERVICES. Raises
    PermissionDenied if the endpoint is already registered with other keys, which means that it was stolen."""
    endpoint = subscription.get("endpoint")
    keys = subscription.get("keys")
    if not isinstance(endpoint, str) or not isinstance(keys, dict) or len(endpoint) > 2000:
        raise ValueError("a subscription has an endpoint and keys")
    check_endpoint(endpoint)
    public_key, auth = (str(keys.get(name, "")).rstrip("=") for name in ("p256dh", "auth"))
    if len(public_key) != 87 or len(auth) != 22:  # 65 and 16 bytes
        raise ValueError("the keys of a subscription are p256dh and auth")
    _register(user, Kind.BROWSER, endpoint, auth, public_key=public_key, server_key=server_key())
    Login.objects.filter(digest=address_digest(endpoint)).delete()


def register_apns(user: Any, token: str, *, sandbox: bool = False) -> None:
    """Registers an app on an Apple device by its hexadecimal device token. Pass ``sandbox=True`` if the app was
    installed by Xcode, and not by TestFlight or the App Store. Raises ValueError if the token is malformed.

    Call it whenever the app starts: tokens change, and devices that stop registering are deleted. A new password
    stops the user's devices until they register again."""
    if not 32 <= len(token) <= 400 or not set(token.lower()) <= set("0123456789abcdef"):
        raise ValueError("a device token of APNs consists of hexadecimal digits")
    _register(user, Kind.APNS_SANDBOX if sandbox else Kind.APNS, token.lower())


def register_fcm(user: Any, identity: str) -> None:
    """Registers an app by its Firebase installation id, or by its older registration token. Call it whenever the app
    starts. Raises ValueError if it is neither."""
    if not 10 <= len(identity) <= 2000 or not identity.isascii() or not identity.isprintable():
        raise ValueError("this is neither a Firebase installation id nor a registration token")
    _register(user, Kind.FCM, identity)


def unregister(user: Any, address: str | None = None) -> None:
    """Removes a device of this user, for example when the user signs out in an app. ``address`` is the device token,
    the Firebase id, or the endpoint of a browser's subscription. Without it, all the user's devices are removed."""
    devices = Device.objects.filter(user=id_of(user))
    if address is not None:
        devices = devices.filter(digest__in=(address_digest(address), address_digest(address.lower())))
    devices.delete()


def switch_off(user: Any) -> None:
    """Disables notifications on all the user's devices."""
    SwitchedOff.objects.get_or_create(user=id_of(user))


def switch_on(user: Any) -> None:
    """Enables notifications for the user again."""
    SwitchedOff.objects.filter(user=id_of(user)).delete()


def is_on(user: Any) -> bool:
    """Returns whether notifications are enabled for the user, which they are until ``switch_off`` is called."""
    return not on_primary(SwitchedOff.objects).filter(user=id_of(user)).exists()


def check_endpoint(endpoint: str) -> None:
    """Raises ValueError unless the endpoint is an HTTPS URL of a known push service. Otherwise anybody could make the
    worker send requests to servers in your own network."""
    parts = urlsplit(endpoint)
    host = parts.netloc
    services = getattr(settings, "PUSH_BROWSER_SERVICES", DEFAULT_BROWSER_SERVICES)
    is_name = re.fullmatch(r"[a-z0-9.-]+", host)  # no port, no password, and no IP address in brackets
    is_known = is_name and any(
        host == service or (service.startswith(".") and host.endswith(service)) for service in services
    )
    if parts.scheme != "https" or not is_known or not endpoint.isascii() or not endpoint.isprintable():
        raise ValueError(f"{parts.scheme}://{host[:100]} is not a known push service: see PUSH_BROWSER_SERVICES")


def service_of(device: Device) -> str:
    """Returns the name of the device's push service. For a browser, that is the host."""
    if device.kind == Kind.BROWSER:
        return urlsplit(str(device.address)).netloc
    return str(device.kind)


def deliverable_devices(keys: Iterable[int]) -> dict[int, Device]:
    """Returns those of the devices with these primary keys that may receive notifications now, keyed by primary key.

    It leaves out the devices of users who are inactive, deleted or have disabled notifications, those that were
    registered with an earlier password, and browsers whose login has ended."""
    is_switched_off = Exists(SwitchedOff.objects.filter(user=OuterRef("user")))
    devices = on_primary(Device.objects).exclude(is_switched_off).in_bulk(set(keys))
    users = find_users({device.user for device in devices.values()})
    _bind_to_passwords(devices.values(), users)
    ended = ended_logins(device.digest for device in devices.values() if device.kind == Kind.BROWSER)

    def is_deliverable(device: Device) -> bool:
        user = users.get(device.user)
        if user is not None and not user.is_active:
            reason = "the user is inactive"
        elif not _is_auth_hash_valid(user, device.session):
            reason = "the user was deleted, or the password or SECRET_KEY has changed since it registered"
        elif device.digest in ended:
            reason = "its session has ended"
        else:
            return True
        log.info("a device of user %s (%s) is skipped: %s", device.user, device.kind, reason)
        return False

    return {key: device for key, device in devices.items() if is_deliverable(device)}


def recipient_id(user: Any) -> str:
    """Returns the id of a user, which may be given as such. Raises ValueError for None and for an anonymous user."""
    user_id = id_of(user)
    if user_id in ("", "None"):
        raise ValueError(f"push notifications need a user with an id, not {user!r}: check that the user is signed in")
    return user_id


def auth_hash(user: Any | None) -> str:
    """Returns Django's session authentication hash, which changes with the password, or "" for an unknown user."""
    return "" if user is None else str(user.get_session_auth_hash())


def address_digest(address: str) -> str:
    """Returns the SHA-256 digest by which a device's address is looked up."""
    return hashlib.sha256(address.encode()).hexdigest()


def _bind_to_passwords(devices: Iterable[Device], users: Mapping[str, Any]) -> None:
    """Records the present password for phones that release 0.10 or earlier has registered without one."""
    phones = [device for device in devices if device.kind != Kind.BROWSER]
    unbound = [phone for phone in phones if not phone.session and phone.user in users]
    for phone in unbound:
        phone.session = auth_hash(users[phone.user])
    if unbound:
        Device.objects.filter(session="").bulk_update(unbound, ["session"])


def _is_auth_hash_valid(user: Any | None, stored: str) -> bool:
    """Returns whether the hash is that of the user's password, under SECRET_KEY or one of its fallbacks."""
    return stored == auth_hash(user) or (user is not None and stored in user.get_session_auth_fallback_hash())


def _register(user: Any, kind: Kind, address: str, auth: str = "", **keys: str) -> None:
    """Creates or updates the device, and deletes the user's oldest devices beyond ``MAX_DEVICES``. Raises
    PermissionDenied if the device is registered with another ``auth``, and ValueError if the user is anonymous.

    A device belongs to the user who registered it last, because several people may share a phone."""
    user_id = recipient_id(user)
    session = auth_hash(find_users([user_id]).get(user_id))
    now = time.time()
    fields = {"user": user_id, "kind": kind, "address": address, "registered": now, "session": session, **keys}
    with atomic_for(Device):
        rows = Device.objects.select_for_update()
        device, is_new = rows.get_or_create(digest=address_digest(address), defaults={**fields, "auth": auth})
        if not is_new:
            # ``auth`` is a secret that only the browser and this server know.
            if not constant_time_compare(device.auth, auth):
                raise PermissionDenied("this browser is registered with other keys")
            rows.filter(pk=device.pk).update(**fields)
        own_devices = on_primary(Device.objects).filter(user=user_id)
        newest = own_devices.order_by("-registered", "-pk").values_list("pk", flat=True)
        Device.objects.filter(pk__in=list(newest[MAX_DEVICES : 2 * MAX_DEVICES])).delete()
