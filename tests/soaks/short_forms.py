"""Says where the short form of each soak runs. ``make soak CASE=…`` runs the long form, on every broker.

A soak runs on a server only if that server changes what it tests. Each list has its own file of tests, because a file
runs in one process.
"""

from soaks.__main__ import ON_EACH_BROKER, ON_SERVERS, module_of

ON_SQLITE = (
    "poison-neighbours",
    "hostile-workers",
    "rubbish-in",
    "releases",
    "reload",
    "shared-rate",
    "many-dead",
    "broker-away",
)
OF_PROCESSORS = (
    "activity",
    "live-resume",
    "live-hostile",
    "message-kill",
    "mail-in",
    "mail-out",
    "mail-provider",
    "push",
    "error-flood",
)
ON_POSTGRESQL = ("live-resume", "night", "safe-defaults")
ON_RABBITMQ = ("poison-neighbours", "live-resume", "night", "cluster-kill", "cluster-loss")
ON_A_SHARED_NODE = ("alarm", "long-jobs")

WITH_THEIR_OWN_TESTS = (
    "chaos",
    "simulation",
    "ordinary-day",
    "calm",
    "celery-differential",
    "markdown-hostile",
    "neighbours",
    "deploy",
)
ONLY_BY_HAND = ("celery", "wagtail")
"""These download another project."""


def assert_soak_passes(case, broker=None, **options):
    """Runs a soak's short form and asserts that it passes. ``broker`` applies to the soaks that offer a choice."""
    if case in (*ON_EACH_BROKER, *ON_SERVERS):
        options["broker"] = broker
    result = module_of(case).run(short=True, **options)
    assert result.held, result.line()
