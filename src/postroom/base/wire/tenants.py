"""What a job's tenant is, and how it becomes part of the ids and the unique keys that the application chooses.

An id belongs to its tenant because it ends in a mark, as in ``order-7@tenant=acme``. So no store has to know about
tenants. On a shared queue, the job's name follows the mark.
"""

import re
from collections.abc import Mapping
from typing import Final
lazy from hashlib import blake2b
lazy from urllib.parse import quote

from msgspec import Struct

from . import headers as h
from .message import Header, Headers, id_for_job, time_in_id

MARK: Final = "@tenant="
"""Separates an id from its tenant."""

_NO_NAME: Final = "-"
"""The value of the header ``tenant`` that stands for no tenant."""
_MAX_PART_LENGTH: Final = 40
"""The characters of a name or a schema in an id. A longer one ends in its hash."""
_WHOLE_ID: Final = re.compile(rf"(?P<chosen>.*){MARK}(?P<label>[\w.~%+/-]+)(?P<job>(?:@[^@]+)?)")
_STEP_ID: Final = re.compile(r"step-[0-9A-Z]{26}-\d+")


class Tenant(Struct, frozen=True):
    """The tenant of a job or a caller. It is false if there is none.

    Attributes:
        name: The application's header ``tenant``.
        schema: The schema of django-tenants, unless it is the public one.
    """

    name: str = ""
    schema: str = ""

    def __bool__(self) -> bool:
        return bool(self.name or self.schema)

    def __str__(self) -> str:
        return "/".join(self._parts)

    @property
    def _parts(self) -> list[str]:
        parts = [self.name] if self.name == self.schema else [self.name, self.schema]
        return [part for part in parts if part]

    @property
    def label(self) -> str:
        """How an id names this tenant."""
        return "/".join(map(_escaped, self._parts))

    @property
    def key_suffix(self) -> str:
        """What tells this tenant's unique keys from those of others."""
        return "".join(f"@{part}" for part in (self.name, self.schema) if part)

    def is_vaguer_than(self, label: str) -> bool:
        """Returns whether the label says more than this tenant does. Every label says more than no tenant, and a
        name within a schema says more than that schema."""
        if not label or self.name:
            return False
        return not self.schema or label.endswith(f"/{_escaped(self.schema)}")

    def may_list(self, owner: str) -> bool:
        """Returns whether this tenant's code finds the jobs of the tenant whose text is ``owner``."""
        if not self or owner in ("", self.name, str(self)):
            return True
        return not self.name and owner.endswith(f"/{self.schema}")


NO_TENANT: Final = Tenant()


def tenant_of(headers: Mapping[str, Header]) -> Tenant:
    """Returns the tenant of a job with these headers. This is the only definition of a job's tenant."""
    if h.TENANT not in headers and h.TENANT_SCHEMA not in headers:
        return NO_TENANT
    name = str(headers.get(h.TENANT, _NO_NAME))
    return Tenant("" if name == _NO_NAME else name, h.text(headers, h.TENANT_SCHEMA))


def tenant_headers(headers: Mapping[str, Header]) -> Headers:
    """Returns those of the headers that ``tenant_of`` reads."""
    return {name: headers[name] for name in (h.TENANT, h.TENANT_SCHEMA) if name in headers}


def is_chosen(event_id: str) -> bool:
    """Returns False for the random ids that Postroom draws, which two tenants never have in common."""
    return time_in_id(event_id) is None and _STEP_ID.fullmatch(event_id) is None


def whole_id(event_id: str, tenant: Tenant, job: str = "") -> str:
    """Returns the id under which a tenant's job is stored. ``job`` is set on a shared queue. An id that is whole
    already stays as it is."""
    if not tenant or not isinstance(event_id, str) or not is_chosen(event_id):
        return id_for_job(job, event_id)
    return id_for_job(job, whole_name(_without_job(event_id, job), tenant))


def whole_name(name: str, tenant: Tenant) -> str:
    """Returns a chosen id or the name of a schedule with the tenant's mark, unless it ends in that already."""
    _, label = split_id(name)
    is_whole = name.endswith(MARK + label) and (label == tenant.label or tenant.is_vaguer_than(label))
    if is_whole or not tenant:
        return name
    return name + MARK + tenant.label


def split_id(event_id: str) -> tuple[str, str]:
    """Returns an id without its tenant, and that tenant's label, which is empty if it has none."""
    match = _WHOLE_ID.fullmatch(event_id) if MARK in event_id else None
    if match is None:
        return event_id, ""
    return match["chosen"] + match["job"], match["label"]


def tenants_range(event_id: str, job: str = "") -> tuple[str, str]:
    """Returns two texts between which the whole ids of all tenants for this id sort. They end in letters, because
    a collation may ignore other characters."""
    chosen = _without_job(split_id(event_id)[0], job)
    return f"{chosen}@tenant", f"{chosen}@tenanu"


def _without_job(event_id: str, job: str) -> str:
    return event_id.removesuffix(f"@{job}") if job else event_id


def _escaped(part: str) -> str:
    escaped = quote(part, safe="", errors="surrogatepass")
    if len(escaped) <= _MAX_PART_LENGTH:
        return escaped
    digest = blake2b(escaped.encode(), digest_size=10).hexdigest()
    return f"{escaped[: _MAX_PART_LENGTH - len(digest) - 1]}+{digest}"
