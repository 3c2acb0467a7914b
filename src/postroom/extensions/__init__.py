"""The built-in features. Each reaches the core only through ``postroom.extend``.

A process imports one only when something in ``CATALOG`` asks for it. Among those that wrap the same handler, an
earlier entry is the outer one: so a result is stored before ``once`` commits, and no crash loses it.
"""

from typing import Final

from postroom.base.wire import headers as h
from postroom.base.wire.reserved_names import SCHEDULES
from postroom.extend import Builtin

CATALOG: Final = (
    Builtin("django_guard", f"{__name__}.django_guard:DjangoGuard", module="django.apps"),
    Builtin("sentry", f"{__name__}.sentry:Sentry", module="sentry_sdk"),
    Builtin("tracing", f"{__name__}.tracing:Tracing", module="opentelemetry.sdk.trace"),
    Builtin("former_names", f"{__name__}.former_calls:FormerNames"),
    Builtin("periodic_flows", f"{__name__}.schedules.periodic_flows:PeriodicFlows"),
    Builtin("tenant_ids", f"{__name__}.tenant_ids:TenantIds", stores_state=True),
    Builtin("once", f"{__name__}.once:Once", header=h.CANCELS),
    Builtin("results", f"{__name__}.results.outcomes:KeptResults"),
    Builtin("flows", f"{__name__}.flows.extension:Flows", header=h.STEP, stores_state=True),
    Builtin("erased_results", f"{__name__}.flows.erasing:ErasedResults", stores_state=True),
    Builtin("schedules", f"{__name__}.schedules.write_through:WriteThrough", queue=SCHEDULES),
    Builtin("retention", f"{__name__}.retention:Retention", cleans=True),
)
