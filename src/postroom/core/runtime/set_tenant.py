"""``set_tenant``. Its import already shows that the application has tenants, so that a process whose first request
is a webhook checks the id too."""

from contextvars import Token
from typing import Any
from uuid import UUID

from postroom.errors import PostroomError

from .runtime import current
from .tenant import state_tenant

current().extensions.expect_tenants()


def set_tenant(tenant: str | int | UUID | None) -> Token[Any]:
    """Says for which tenant the code in this thread or task runs. The jobs that it enqueues get the header
    ``tenant``, and the ids that it chooses or looks up belong to that tenant. A job begins with its own tenant.

    Call it where a request begins, or for a block of code as ``with set_tenant("acme"):``. Under django-tenants,
    select the tenant's schema instead.

    Args:
        tenant: The tenant's name or id, or None for no tenant.

    Raises:
        PostroomError: ``tenant`` has another type.
    """
    if isinstance(tenant, UUID):
        tenant = str(tenant)
    if isinstance(tenant, bool) or not isinstance(tenant, str | int | None):
        raise PostroomError(f"set_tenant({tenant!r:.80}): give the tenant's name or id, or None for no tenant")
    current().extensions.expect_tenants()  # A test may have replaced the runtime.
    return state_tenant(tenant)
