"""Records in which schema a piece of code has run."""

from pathlib import Path

from clients.models import Client
from django.conf import settings
from django.db import connection

from shop.models import Owner


def note(expected: str, place: str) -> None:
    _write(expected, place, f"{Owner.objects.get().name} {_tenant()}")


async def anote(expected: str, place: str) -> None:
    tenant = _tenant()
    _write(expected, place, f"{(await Owner.objects.aget()).name} {tenant}")


def _tenant() -> str:
    """Returns the schema of ``connection.tenant``, which must be a row unless it is the public one."""
    tenant = connection.tenant
    return tenant.schema_name if isinstance(tenant, Client) or tenant.schema_name == "public" else "no-row"


def _write(expected: str, place: str, found: str) -> None:
    with Path(settings.BASE_DIR, "notes").open("a") as file:
        file.write(f"{expected}|{place}|{found}\n")
