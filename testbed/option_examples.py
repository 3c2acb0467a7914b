"""A valid value other than the default for each option in ``core/queues/option_table.py``."""

from postroom import RetryRule


def upgrade(data, version):
    return data


def upgrade_by_copying(data, version):
    return dict(data)


def small_cost(arguments):
    return 1


def larger_cost(arguments):
    return 2


KEY = "task"
"""A field that the payload must have. The payload of a Django task has it too."""

EXAMPLES = {
    "max_attempts": 7,
    "backoff": 2.5,
    "retry_for": 7200,
    "retry_rules": {KeyError: RetryRule(max_attempts=2)},
    "max_crashes": 5,
    "timeout": 45,
    "expires": 600,
    "group": "slow",
    "priority": 1,
    "queue": "elsewhere",
    "formerly": ("earlier",),
    "every": "1h",
    "missed": "all",
    "limit": 3,
    "rate": "100/s",
    "cost": small_cost,
    "cost_rate": "1000/10s",
    "limit_by": KEY,
    "total_limit": 4,
    "total_rate": "200/s",
    "fair_by": KEY,
    "priorities": True,
    "order_by": KEY,
    "unique_by": KEY,
    "keep": "first",
    "debounce": 1,
    "debounce_max": 2,
    "once": True,
    "using": "default",
    "max_concurrency": 6,
    "concurrency": 4,
    "processes": 2,
    "thread_safe": False,
    "dedicated": True,
    "prefetch": 200,
    "recycle_events": 50,
    "recycle_memory": 512e6,
    "batch_size": 20,
    "batch_seconds": 0.5,
    "version": 2,
    "upgrade": upgrade,
    "max_bytes": 1e6,
    "keep_results": 3600,
    "search_by": (KEY,),
    "keep_details": True,
    "burst": (10, 20),
    "steady": (1, 2),
}

OTHER_KEY = "tenant"

OTHER_EXAMPLES = {
    "max_attempts": 4,
    "backoff": 1,
    "retry_for": 3600,
    "retry_rules": {KeyError: RetryRule(max_attempts=3)},
    "max_crashes": 2,
    "timeout": 200,
    "expires": 900,
    "group": "bulk",
    "priority": -1,
    "queue": "further",
    "formerly": ("earliest",),
    "every": "2h",
    "missed": "latest",
    "limit": 1,
    "rate": "5/s",
    "cost": larger_cost,
    "cost_rate": "50/s",
    "limit_by": OTHER_KEY,
    "total_limit": 2,
    "total_rate": "6/s",
    "fair_by": OTHER_KEY,
    "priorities": False,
    "order_by": OTHER_KEY,
    "unique_by": OTHER_KEY,
    "keep": "latest",
    "debounce": 0.5,
    "debounce_max": 3,
    "once": False,
    "using": "other",
    "max_concurrency": 2,
    "concurrency": 2,
    "processes": 1,
    "thread_safe": True,
    "dedicated": False,
    "prefetch": 20,
    "recycle_events": 5,
    "recycle_memory": 1e9,
    "batch_size": 2,
    "batch_seconds": 0.1,
    "version": 3,
    "upgrade": upgrade_by_copying,
    "max_bytes": 1e5,
    "keep_results": 60,
    "search_by": (OTHER_KEY,),
    "keep_details": False,
    "burst": (200, 400),
    "steady": (50, 100),
}
"""The value to which the soak ``deploy`` changes each option. It may be the default."""

PREREQUISITES = {
    "missed": ("every",),
    "cost": ("cost_rate",),
    "cost_rate": ("cost",),
    "limit_by": ("limit",),
    "keep": ("unique_by",),
    "debounce": ("unique_by",),
    "debounce_max": ("unique_by", "debounce"),
    "using": ("once",),
    "version": ("upgrade",),
}
"""The other options that an option needs, where the API takes them."""

INSEPARABLE = {"cost", "cost_rate"}
"""The options whose prerequisites cannot be given without them."""
