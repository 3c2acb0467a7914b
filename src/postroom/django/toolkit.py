"""What the bundled apps use beyond the names in ``postroom``, so that an app of yours can do all that they do.

Each name is imported on first use, so the module can be imported in Django's settings."""

__all__ = [
    "Outage",
    "Value",
    "acts_once",
    "atomic_for",
    "codes_in",
    "did_you_mean",
    "has_users_per_tenant",
    "in_schema",
    "in_test_environment",
    "is_per_tenant",
    "may_see_payloads",
    "on_primary",
    "payload_checks",
    "postroom_database",
    "read_notice",
    "safe",
    "schemas_of",
    "selected_schema",
    "show_notice",
    "signature",
    "visible_to",
    "without_identifiers",
]

lazy from postroom.base.signals import Outage
lazy from postroom.base.system.annotations import signature
lazy from postroom.base.system.suites import in_test_environment
lazy from postroom.base.text.identifiers import codes_in, without_identifiers
lazy from postroom.base.text.matching import Value
lazy from postroom.base.text.printable import safe
lazy from postroom.django.permission import may_see_payloads, visible_to
lazy from postroom.django.routing import atomic_for, on_primary, postroom_database
lazy from postroom.django.schedules import payload_checks
lazy from postroom.django.schemas import has_users_per_tenant, in_schema, is_per_tenant, schemas_of, selected_schema
lazy from postroom.django.submissions import acts_once, read_notice, show_notice
lazy from postroom.errors import did_you_mean
