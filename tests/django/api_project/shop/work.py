"""What the shop does, in whichever API it is called. Each function records its call in a file."""

import json
import logging
from enum import StrEnum

from django.conf import settings
from django.utils import timezone, translation

from postroom import Bury

log = logging.getLogger(__name__)

CALLS = settings.DATA / "calls.jsonl"

locales: list[str] = []
"""The language and the time zone of each call of ``is_confirmed`` in this process."""


class Plan(StrEnum):
    FREE = "free"
    PAID = "paid"


def change_plan(customer_id: int, plan: Plan, notify: bool) -> None:
    _record(customer_id, plan, notify)


def export(customer_id: int) -> str:
    """Logs and returns the customer's name. Its arguments are only ids."""
    _record(customer_id)
    log.warning("exported %s", name_of(customer_id))
    return name_of(customer_id)


def charge(customer_id: int, note: str) -> None:
    """Fails at a customer's first attempt. It logs the customer's name each time."""
    _record(customer_id, note)
    log.warning("charging %s", name_of(customer_id))
    if len(calls_for(customer_id)) == 1:
        raise ConnectionError("the bank does not answer")


def refund(customer_id: int) -> None:
    _record(customer_id)
    raise Bury(f"{name_of(customer_id)} has no account")


def is_confirmed(customer_id: int) -> bool:
    """Returns false at a customer's first call, and true afterwards."""
    _record(customer_id)
    locales.append(f"{translation.get_language()} {timezone.get_current_timezone_name()}")
    return len(calls_for(customer_id)) > 1


def name_of(customer_id: int) -> str:
    """Returns a name that no other customer has, and that a search for the id does not find."""
    return "Zoe" + str(customer_id).translate(str.maketrans("0123456789", "abcdefghij"))


def calls_for(customer_id: int) -> list[list]:
    """Returns the other arguments of each call for this customer."""
    CALLS.touch()
    *whole_lines, _ = CALLS.read_text().split("\n")
    return [arguments for called_id, *arguments in map(json.loads, whole_lines) if called_id == customer_id]


def _record(*arguments: object) -> None:
    with CALLS.open("a") as file:
        file.write(json.dumps(arguments) + "\n")
