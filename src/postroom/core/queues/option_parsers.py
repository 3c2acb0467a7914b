"""The parsers that the table of options names.

A parser gets a label for its messages, such as ``queue 'mails': timeout``, and the value that the user has given. It
returns the value in its normal form, which it must accept too, or raises DeclarationError.
"""

import math
import re
from collections.abc import Callable, Mapping
from typing import Any, Final
lazy import logging

from postroom.base.policy.rates import RATE_EXAMPLES, parse_rate
from postroom.base.policy.retry import Backoff
from postroom.base.policy.retry_rule import RetryRule
from postroom.base.system.durations import DURATION_FORMS, in_seconds
from postroom.base.wire.headers import MAX_PRIORITY
from postroom.base.wire.message import MAX_BODY_BYTES, MAX_DELAY
from postroom.errors import DeclarationError

MAX_SEARCH_FIELDS: Final = 10

_GROUP_NAME: Final = re.compile(r"\w[\w.-]{0,99}", re.ASCII)
_FORMER_NAME: Final = re.compile(r"\w[\w.-]{0,99}(/\w[\w.-]{0,99})?", re.ASCII)
_RULES_EXAMPLE: Final = "{ValueError: RetryRule(max_attempts=1)}"

Parser = Callable[[str, Any], Any]


def warn(text: str) -> None:
    """Logs a warning about a declaration that loads nevertheless."""
    logging.getLogger("postroom").warning("%s", text)


def unchanged(label: str, value: Any) -> Any:
    return value


def flag(label: str, value: Any) -> bool:
    if not isinstance(value, bool):
        raise _invalid(label, value, "True or False")
    return value


def count(label: str, value: Any, *, maximum: float = math.inf) -> int:
    number = _whole_number(label, value, "a whole number")
    if number < 1:
        raise DeclarationError(f"{label} is {number}, it must be at least 1")
    if number > maximum:
        raise _invalid(label, number, f"at most {maximum}")
    return number


def payload_size(label: str, value: Any) -> int:
    size = count(label, value)
    if size > MAX_BODY_BYTES:
        raise DeclarationError(
            f"{label} is {size}, and {MAX_BODY_BYTES} is the most that every broker carries; store large data "
            "elsewhere and pass a reference"
        )
    return size


def priority(label: str, value: Any) -> int:
    expected = "a whole number from -2 to 2, where 2 is the most important"
    number = _whole_number(label, value, expected)
    if abs(number) > MAX_PRIORITY:
        raise _invalid(label, value, expected)
    return number


def delay(label: str, value: Any, *, maximum: float = math.inf) -> float:
    """Parses a duration that may be 0."""
    seconds = _seconds(label, value, DURATION_FORMS)
    if not 0 <= seconds <= maximum:
        expected = "at least 0 seconds" if maximum == math.inf else f"0 to {maximum:.0f} seconds"
        raise _invalid(label, value, expected)
    return seconds


def backoff(label: str, value: Any) -> Backoff:
    """Parses a list of delays, or the first bound of an exponential backoff."""
    if isinstance(value, list | tuple):
        if not value:
            raise _invalid(label, value, "at least one delay, such as [5, 60, 3600]")
        return tuple(delay(f"{label}[{index}]", item, maximum=MAX_DELAY) for index, item in enumerate(value))
    return delay(label, value, maximum=MAX_DELAY)


def time_limit(label: str, value: Any) -> float | None:
    """Parses a duration above 0, or None."""
    if value is None:
        return None
    seconds = _seconds(label, value, f"{DURATION_FORMS}, or None")
    if not seconds > 0:
        raise DeclarationError(f"{label} is {seconds} s; give more than 0, or None")
    return seconds


def waiting_time(label: str, value: Any) -> float:
    """Parses a duration above 0 for which a broker can delay an event."""
    expected = f"{DURATION_FORMS}, above 0 and up to a year"
    seconds = _seconds(label, value, expected)
    if not 0 < seconds <= MAX_DELAY:
        raise _invalid(label, value, expected)
    return float(seconds)


def thresholds(label: str, value: Any) -> tuple[float, float]:
    if isinstance(value, tuple | list) and len(value) == 2:
        warning, critical = map(in_seconds, value)
        if warning is not None and critical is not None and 0 <= warning <= critical:
            return warning, critical
    raise _invalid(label, value, 'seconds for a warning, and more for critical, such as (30, "2m")')


def rate(label: str, value: Any) -> Any:
    if parse_rate(value) is None:
        raise DeclarationError(f"{label} is {value!r}; write {RATE_EXAMPLES}")
    return value


def key(label: str, value: Any) -> Any:
    """Checks the form of a key. ``PayloadKey`` compares it with the type of the payload."""
    if isinstance(value, str) or callable(value):
        return value
    if isinstance(value, tuple | list) and value and all(isinstance(name, str) for name in value):
        return value
    raise _invalid(label, value, "a field's name, a tuple of names, or a function of the payload")


def cost(label: str, value: Any) -> Any:
    """Checks the form of a cost. ``PayloadCost`` compares it with the type of the payload."""
    if isinstance(value, str) or callable(value):
        return value
    raise _invalid(label, value, "a field's name, or a function of the payload that returns a number")


def keep(label: str, value: Any) -> Any:
    if value not in ("latest", "first"):
        raise _invalid(label, value, '"latest" or "first"')
    return value


def group(label: str, value: Any) -> str:
    if isinstance(value, str) and _GROUP_NAME.fullmatch(value):
        return value
    expected = "one name of up to 100 letters, digits, '_', '.' and '-', which does not begin with '.' or '-'"
    raise _invalid(label, value, expected)


def former_names(label: str, value: Any) -> tuple[str, ...]:
    names = [value] if isinstance(value, str) else value
    if isinstance(names, list | tuple) and all(map(_is_former_name, names)):
        return tuple(names)
    raise _invalid(label, value, 'a name, "queue/name" for a job that has left a shared queue, or a list of these')


def _is_former_name(name: object) -> bool:
    if not isinstance(name, str) or not _FORMER_NAME.fullmatch(name):
        return False
    return not name.partition("/")[0].endswith((".dead", ".stream"))


def database_alias(label: str, value: Any) -> str:
    if not isinstance(value, str):
        raise _invalid(label, value, "the alias of a database")
    return value


def upgrade(label: str, value: Any) -> Any:
    if not callable(value):
        raise _invalid(label, value, "a function of data and version")
    return value


def search_paths(label: str, value: Any) -> tuple[str, ...]:
    paths = [value] if isinstance(value, str) else value
    if isinstance(paths, list | tuple) and len(paths) <= MAX_SEARCH_FIELDS and all(map(_is_path, paths)):
        return tuple(paths)
    expected = f'up to {MAX_SEARCH_FIELDS} fields of the payload, such as ["order", "customer.email"]'
    raise _invalid(label, value, expected)


def retry_rules(label: str, rules: Any, *, drop_wins: bool = False) -> Any:
    """Checks the rules, and does not copy them, because those of Django's tasks depend on the running task. Unless
    ``drop_wins``, a rule that both drops and retries is refused."""
    if not isinstance(rules, Mapping):
        raise DeclarationError(f"{label} is {rules!r}; write {_RULES_EXAMPLE}")
    for error_class, rule in rules.items():
        is_exception = isinstance(error_class, type) and issubclass(error_class, Exception)
        if not is_exception or not isinstance(rule, RetryRule):
            raise DeclarationError(f"{label} has {error_class!r}: {rule!r}; write {_RULES_EXAMPLE}")
        name = error_class.__name__
        if rule.drop and not drop_wins and (rule.max_attempts, rule.backoff, rule.retry_for) != (None, None, None):
            options = "max_attempts and backoff" if rule.retry_for is None else "max_attempts, backoff and retry_for"
            raise DeclarationError(f"{label}: a job is dropped after {name}, so leave out {options}")
        if rule.max_attempts is not None:
            attempts_label = f"{label}: max_attempts after {name}"
            if not isinstance(rule.max_attempts, int):
                raise _invalid(attempts_label, rule.max_attempts, "a whole number")
            count(attempts_label, int(rule.max_attempts))
        if rule.backoff is not None:
            backoff(f"{label}: backoff after {name}", rule.backoff)
        if rule.retry_for is not None:
            waiting_time(f"{label}: retry_for after {name}", rule.retry_for)
    return rules


def _is_path(path: object) -> bool:
    return isinstance(path, str) and (path == "." or all(path.split(".")))


def _whole_number(label: str, value: Any, expected: str) -> int:
    """Returns the value as an integer, also if it is written like 1e6."""
    if isinstance(value, bool):
        raise _invalid(label, value, "a number")
    if isinstance(value, int) or (isinstance(value, float) and value.is_integer()):
        return int(value)
    raise _invalid(label, value, expected)


def _seconds(label: str, value: Any, expected: str) -> float:
    seconds = in_seconds(value)
    if seconds is None or isinstance(value, bool):
        raise _invalid(label, value, expected)
    return seconds


def _invalid(label: str, value: object, expected: str) -> DeclarationError:
    return DeclarationError(f"{label} is {value!r:.120}; give {expected}")
