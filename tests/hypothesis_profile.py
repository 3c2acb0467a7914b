"""A plugin that turns off Hypothesis's time limits, because a busy machine can pause any example for seconds.

The ``@settings`` of each test inherit from this profile. Under CI, it inherits from Hypothesis's own profile for CI.
"""

from hypothesis import HealthCheck, settings

settings.register_profile("untimed", settings(), deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")
