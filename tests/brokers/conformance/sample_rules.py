"""Rules for keys that several tests use."""

from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.base.wire import headers as h

BY_TENANT = {h.LIMIT_KEY: "tenant"}
TWO_EACH = KeyRules(Throttle(at_once=2, by_key=True), fields=BY_TENANT)
