"""Controls: the limits and pauses that are set at run time, and replace those of a queue's declaration."""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

import msgspec
from msgspec import Struct, structs

from postroom.base.text.shell import shell_command
from postroom.base.wire.message import Message
from postroom.errors import PostroomError

from .key_rules import ORDER, QUEUE, KeyRules
from .rates import RATE_EXAMPLES, parse_rate

MAX_LIMIT: Final = 1_000_000
PAUSE_DELAY: Final = 0.5
"""Seconds for which a flow's steps trust the broker's answer that something is not paused."""

_COST_SUFFIX: Final = "\0cost"


class Setting(StrEnum):
    """What a control changes. A total counts all events of the queue, whatever their keys."""

    LIMIT = "limit"
    RATE = "rate"
    PAUSED = "paused"
    TOTAL_LIMIT = "total_limit"
    TOTAL_RATE = "total_rate"
    COST_RATE = "cost_rate"
    TOTAL_COST_RATE = "total_cost_rate"

    @property
    def option(self) -> str:
        """Its name for users. They change the cost rate of the whole queue by giving no key."""
        return Setting.COST_RATE.value if self is Setting.TOTAL_COST_RATE else self.value


TOTALS: Final = {
    Setting.LIMIT: Setting.TOTAL_LIMIT,
    Setting.RATE: Setting.TOTAL_RATE,
    Setting.COST_RATE: Setting.TOTAL_COST_RATE,
}
RATES: Final = (Setting.RATE, Setting.TOTAL_RATE)
COST_RATES: Final = (Setting.COST_RATE, Setting.TOTAL_COST_RATE)


class Control(Struct, frozen=True, array_like=True):
    """The value of one setting of a key, or of the whole queue. A total has an empty ``key`` and no ``fields``."""

    queue: str
    key: str
    setting: Setting
    value: float | None
    """A number of events, the interval of a rate, or 1 for a pause. None restores the declared value; for
    ``PAUSED`` it also ends a hold."""
    fields: str
    """The ``KeyRules.key_fields`` when it was set. The control has no effect while the queue has others."""
    changed_at: float
    """When the change was requested. One that the outbox has delayed or repeated does not replace a later one."""
    version: int = 0
    """Set by the broker. It is unique, and follows the order of commits."""

    @property
    def is_total(self) -> bool:
        return self.setting in TOTALS.values()

    def line_in(self, rules: KeyRules) -> str | None:
        """Returns the line that it controls under these rules, or None if it has no effect."""
        if self.setting in COST_RATES and rules.cost_rate is None:
            return None
        if self.is_total:
            return QUEUE
        if rules.key_level is None or self.fields != rules.key_fields:
            return None
        if rules.key_level == ORDER and self.setting is not Setting.PAUSED:
            return None
        return rules.key_level + self.key


def stored_name(key: str, setting: str) -> tuple[str, Setting]:
    """Returns the key and the setting under which a control is stored and sent. A cost rate becomes the rate of a key
    that no event has, because release 0.11 fails on an unknown setting, and the indexes cover only the known ones."""
    if setting in COST_RATES:
        return key + _COST_SUFFIX, RATES[COST_RATES.index(Setting(setting))]
    return key, Setting(setting)


def stored_keys(keys: Iterable[str]) -> set[str]:
    """Returns all the keys under which the controls of these keys may be stored."""
    return {key + suffix for key in keys for suffix in ("", _COST_SUFFIX)}


def to_stored(control: Control) -> Control:
    key, setting = stored_name(control.key, control.setting)
    return structs.replace(control, key=key, setting=setting)


def from_stored(control: Control) -> Control:
    if control.setting not in RATES or not control.key.endswith(_COST_SUFFIX):
        return control
    setting = COST_RATES[RATES.index(control.setting)]
    return structs.replace(control, key=control.key.removesuffix(_COST_SUFFIX), setting=setting)


def encode_controls(controls: Iterable[Control]) -> bytes:
    """Returns the body of a message for ``reserved_names.CONTROLS``."""
    return msgspec.json.encode([to_stored(control) for control in controls])


def decode_controls(messages: Iterable[Message]) -> list[Control]:
    """Returns the controls in messages that were published to ``reserved_names.CONTROLS``."""
    controls: list[Control] = []
    for message in messages:
        controls += map(from_stored, msgspec.json.decode(message.body, type=list[Control]))
    return controls


def new_controls(
    queue: str, rules: KeyRules | None, key: str | None, values: Mapping[Setting, object], now: float
) -> list[Control]:
    """Returns the controls that give a key, or the queue, these values as users write them. Raises PostroomError."""
    if rules is None:
        raise PostroomError(
            f"queue {queue!r} has no limit or key that could be changed at run time; declare one first, such as "
            "total_limit=100 or limit_by, and deploy it"
        )
    if not values:
        raise PostroomError(f"queue {queue!r}: there is nothing to change; give a limit, a rate or a pause")
    controls: dict[Setting, Control] = {}
    for given_setting, value in values.items():
        number = _parse_value(queue, given_setting, value)
        if given_setting in COST_RATES and rules.cost_rate is None:
            raise PostroomError(f"queue {queue!r} counts no costs; declare cost and cost_rate first, and deploy it")
        if key is not None:
            _check_key_setting(queue, rules, given_setting)
            controls[given_setting] = Control(
                queue, key, given_setting, value=number, fields=rules.key_fields, changed_at=now
            )
            continue
        setting = _resolve_queue_setting(queue, rules, given_setting)
        if setting in controls:
            raise PostroomError(f"queue {queue!r}: without a key, {setting} is given twice; give only {setting}")
        controls[setting] = Control(queue, key="", setting=setting, value=number, fields="", changed_at=now)
    return list(controls.values())


def _check_key_setting(queue: str, rules: KeyRules, setting: Setting) -> None:
    if setting in TOTALS.values():
        raise PostroomError(f"queue {queue!r}: {setting} counts the whole queue; change it without a key")
    if rules.key_level is None:
        raise PostroomError(f"queue {queue!r} has no keys; leave out the key, or declare the queue with limit_by")
    if rules.key_level == ORDER and setting is not Setting.PAUSED:
        raise PostroomError(
            f"queue {queue!r}: a key of order_by can be paused, but cannot have a {setting}; declare limit_by too"
        )


def _resolve_queue_setting(queue: str, rules: KeyRules, setting: Setting) -> Setting:
    """Returns the total that a setting without a key stands for."""
    if setting is Setting.PAUSED:
        raise PostroomError(
            f"queue {queue!r}: paused needs a key; for the whole queue, run "
            f"`{shell_command(t'postroom pause {queue}')}` or `{shell_command(t'postroom resume {queue}')}`"
        )
    if setting in COST_RATES and rules.has_limits_per_key:
        raise PostroomError(f"queue {queue!r}: its cost_rate counts each key; give a key")
    if setting in TOTALS and rules.has_limits_per_key:
        raise PostroomError(
            f"queue {queue!r}: its {setting} counts each key; give a key, or change "
            f"{TOTALS[setting]} for the whole queue"
        )
    return TOTALS.get(setting, setting)


def _parse_value(queue: str, setting: Setting, value: object) -> float | None:
    """Converts a value as users write it to ``Control.value``. Raises PostroomError if it is invalid."""
    if value is None:
        return None
    if setting is Setting.PAUSED:
        if isinstance(value, bool):
            return 1.0 if value else None
        advice = "give True or False"
    elif setting in RATES + COST_RATES:
        rate = parse_rate(value)
        if rate is not None:
            return rate.interval
        advice = f"write {RATE_EXAMPLES}"
    else:
        if isinstance(value, int) and not isinstance(value, bool) and 1 <= value <= MAX_LIMIT:
            return float(value)
        advice = f"give a whole number from 1 to {MAX_LIMIT:,}, or pause it to start no jobs"
    raise PostroomError(f"queue {queue!r}: {setting.option} is {value!r}; {advice}")
