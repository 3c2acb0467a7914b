"""``python -m benchmarks.apps.keys_limits COUNT`` gives so many tenants of ``keys.work`` a limit of their own.

It stores what ``set_limits`` does, but in batches, because a commit for each would take most of the benchmark's time.
"""

import sys
import time

from postroom.base.policy.controls import Setting, new_controls
from postroom.core.runtime import runtime

from . import keys  # noqa: F401 - it declares the job

BATCH_SIZE = 2000

if __name__ == "__main__":
    rules = runtime.current().registry.assignments["work"].key_rules
    store = runtime.broker().controls
    assert store is not None
    controls = []
    for tenant in range(int(sys.argv[1])):
        controls += new_controls("work", rules, str(tenant), {Setting.LIMIT: 10}, time.time())
    for start in range(0, len(controls), BATCH_SIZE):
        store.change(controls[start : start + BATCH_SIZE])
