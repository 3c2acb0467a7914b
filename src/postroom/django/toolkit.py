"""What the bundled apps use beyond the names in ``postroom``, so that an app of yours can do all that they do.

Each name is imported on first use, so the module can be imported in Django's settings."""

from typing import TYPE_CHECKING

from postroom.base.system.lazy import lazy_names

__all__ = [
    "Outage",
    "Value",
    "acts_once",
    "atomic_for",
    "codes_in",
    "did_you_mean",
    "in_test_environment",
    "may_see_payloads",
    "on_primary",
    "payload_checks",
    "postroom_database",
    "read_notice",
    "safe",
    "show_notice",
    "signature",
    "visible_to",
    "without_identifiers",
]

if TYPE_CHECKING:
    from postroom.base.signals import Outage
    from postroom.base.system.annotations import signature
    from postroom.base.system.suites import in_test_environment
    from postroom.base.text.identifiers import codes_in, without_identifiers
    from postroom.base.text.matching import Value
    from postroom.base.text.printable import safe
    from postroom.django.permission import may_see_payloads, visible_to
    from postroom.django.routing import atomic_for, on_primary, postroom_database
    from postroom.django.schedules import payload_checks
    from postroom.django.submissions import acts_once, read_notice, show_notice
    from postroom.errors import did_you_mean
else:
    __getattr__ = lazy_names(
        __name__,
        {
            "postroom.base.signals": ("Outage",),
            "postroom.base.system.annotations": ("signature",),
            "postroom.base.system.suites": ("in_test_environment",),
            "postroom.base.text.identifiers": ("codes_in", "without_identifiers"),
            "postroom.base.text.matching": ("Value",),
            "postroom.base.text.printable": ("safe",),
            "postroom.django.permission": ("may_see_payloads", "visible_to"),
            "postroom.django.routing": ("atomic_for", "postroom_database", "on_primary"),
            "postroom.django.schedules": ("payload_checks",),
            "postroom.django.submissions": ("acts_once", "read_notice", "show_notice"),
            "postroom.errors": ("did_you_mean",),
        },
    )
