"""``python -m soaks [CASE]`` runs a soak, or lists the soaks."""

import importlib
import sys
from types import ModuleType

from testbed.cases import BROKERS, CaseParser

SOAKS = {
    "chaos": "draws workloads and faults from a seed, and checks the history against every promise",
    "simulation": "plays such rounds with the real consumer on a virtual clock, where each seed repeats exactly",
    "ordinary-day": "simulates slow jobs, bursts and deploys: none waits beside a free slot, and none runs twice",
    "calm": "runs ordinary work on real workers and all brokers at once: none warns, and none is slower",
    "safe-defaults": "runs postroom worker against scarce resources (rows: pool, sqlite, memory)",
    "neighbours": "runs 200 kinds of jobs beside a site, which must not suffer"
    " (rows: one, three, one-pgbouncer, three-pgbouncer, clients)",
    "deploy": "deploys a change of each option, and tries the printed files (rows: options, supervisord, monitoring)",
    "night": "stages faults: is each reported in time, and nothing else? (rows: faults, healthy, checks, or a fault)",
    "alarm": "sets RabbitMQ's memory alarm under load",
    "long-jobs": "runs jobs that hold the GIL for three heartbeats, and that exceed RabbitMQ's consumer_timeout",
    "cluster-kill": "kills each of a cluster's three nodes in turn",
    "cluster-loss": "works on after a cluster has lost one of three nodes"
    " (rows: new-queue, running-jobs, count, keys, deploy, consumer-max)",
    "poison-neighbours": "publishes events that kill or hang their executor among a thousand good ones",
    "hostile-workers": "workers that fork, exit, hang, close or cancel what is not theirs, among 5,000 good events",
    "rubbish-in": "sends random bytes and JSON of the wrong type to a typed queue",
    "releases": "upgrades from releases, and finishes what they have stored (rows: upgrade, formats, values)",
    "reload": "saves the code 50 times under steady load, in postroom run --reload",
    "shared-rate": "checks that two jobs on one queue keep its rate together, with two consumers",
    "activity": "counts 100,000 repeated and unordered events of page views while the workers are killed",
    "many-dead": "lists, filters, requeues and drops 100,000 dead letters in bounded memory",
    "live-resume": "kills live servers and the broker while clients come and go: each gets all its events, once",
    "message-kill": "kills live servers and workers while people write in the chat: each is told the truth",
    "live-hostile": "has 2,000 clients of a live server read nothing or flood it, and times the others",
    "mail-in": "reads answers as many mail programs write them, and 20,000 damaged mails",
    "markdown-hostile": "renders messages that try to run scripts or to take long, and CommonMark's examples",
    "mail-out": "sends 1,000 mails through a mail server that fails one in ten at random stages",
    "mail-provider": "sends newsletters through a quota, a new password, a limit on connections, reloads and kills",
    "push": "sends notifications through push services that fail at random, while the workers are killed",
    "error-flood": "reports thousands of errors a second from four processes, which make one mail",
    "wagtail": "installs Wagtail from PyPI: its tasks keep its indexes right, also if pages are deleted at once",
    "celery": "runs Celery's integration tests on PostgreSQL, and times beat beside a full pool (rows: suite, beat)",
    "celery-differential": "runs generated programs on Celery's worker and on Postroom, and compares their outcomes",
    "broker-away": "stops the broker for a minute while a web server publishes in transactions and two relays run",
}
ON_EACH_BROKER = (
    "chaos",
    "calm",
    "deploy",
    "celery-differential",
    "poison-neighbours",
    "hostile-workers",
    "rubbish-in",
    "shared-rate",
    "many-dead",
    "reload",
    "live-resume",
    "message-kill",
    "mail-out",
    "mail-provider",
    "push",
    "activity",
    "error-flood",
    "wagtail",
)
ON_SERVERS = ("night",)  # these run on each broker that has a server
DATABASES = ("activity",)  # these run on several databases
SEEDED = ("chaos", "simulation", "ordinary-day", "calm", "celery-differential")
OPTIONS = {
    "seed": SEEDED,
    "seconds": (*SEEDED, "night", "neighbours"),
    "framework": ("chaos",),
    "database": DATABASES,
}
"""The options that only some cases take, with these cases."""


def module_of(case: str) -> ModuleType:
    name = case.replace("-", "_")
    return importlib.import_module(f"soaks.{name}.soak" if case in SEEDED else f"soaks.{name}")


def main() -> int:
    parser = CaseParser("soaks", SOAKS)
    parser.add_argument("--database", choices=("sqlite", "postgres", "mariadb"), help="the application's database")
    parser.add_argument("--seed", type=int, help="the seed of the first round")
    parser.add_argument(
        "--seconds", type=float, help="for how long rounds begin; night: the healthy load; neighbours: each row"
    )
    parser.add_argument("--framework", choices=("django", "sqlalchemy", "async-sqlalchemy"), help="of all rounds")
    args = parser.parse_case()
    given = {option: getattr(args, option) for option in OPTIONS if getattr(args, option) is not None}
    for option in given:
        if args.case not in OPTIONS[option]:
            parser.error(f"the case {args.case} has no --{option}")
    module = module_of(args.case)
    brokers = BROKERS if args.case in ON_EACH_BROKER else BROKERS[1:] if args.case in ON_SERVERS else ()
    if args.case in ("night", "calm") and args.broker is None:
        brokers = ()  # one run uses its brokers at once
    runs = parser.runs(args, module, brokers)
    if args.case in DATABASES and args.database is None:
        runs = [{**options, "database": database} for options in runs for database in ("sqlite", "postgres")]
    held = True
    for options in runs:
        result = module.run(**options, **given)
        print(result.line(), flush=True)
        held = held and result.held
    return 0 if held else 1


if __name__ == "__main__":
    sys.exit(main())
