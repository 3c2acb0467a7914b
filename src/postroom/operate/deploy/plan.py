"""Collects the facts about an application from which all deployment files are generated."""

import getpass
import math
import os
import re
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType

from msgspec import Struct, structs

from postroom.base.settings import Settings, default_grace, describe_app
from postroom.base.system.release_link import find_link, with_folder_replaced
from postroom.base.url import masked
from postroom.core.queues import registry
from postroom.core.queues.grace import needed_grace
from postroom.core.queues.groups import declared_groups
from postroom.core.relay.sources import sources
from postroom.core.runtime.runtime import new_broker, settings
from postroom.errors import NAME_THE_FACTORY, DeclarationError, SettingsError, UnknownQueue, did_you_mean
from postroom.operate.health.backlog import SHARED_CONSUMER, queues_by_consumer

STOP_MARGIN = 5
"""Seconds after the grace period until a process that does not stop is killed."""

PASSED_ON = (
    "broker",
    "namespace",
    "secrets",
    "publish_timeout",
    "management",
    "outbox",
    "dashboard_url",
    "celery",
    "history",
    "history_days",
    "history_size",
    "live_url",
    "live_audiences",
    "live_queues",
)
"""The settings that the files repeat if they come from a flag or the environment. ``release`` is left out, because
the files outlast a release."""


class Programs(Struct, kw_only=True):
    """How the programs of an application are started. A module that is the application may have a function
    ``postroom_programs`` that returns this.

    ``name``: that of the application. ``command``: the words before the verb. ``app``: the flag ``--app``, or nothing
    if the command needs none. ``directory``: the working directory. ``environment``: the variables that they need
    besides Postroom's. ``written``: the folders in which they write, as far as the settings say. ``mail_server``: the
    command that receives mails from the mail server, if the application receives any. ``shadowed``: the
    application has another command that is called ``process_queue``."""

    name: str
    command: list[str]
    app: list[str]
    directory: str
    environment: dict[str, str] = {}
    written: list[str] = []
    mail_server: list[str] = []
    shadowed: bool = False


class Plan(Programs):
    """The facts from which all deployment files are generated. Paths are absolute.

    ``name``: the beginning of all names, so that several applications can run on one server. ``user``: the owner of
    the processes. ``shared``: whether there are queues that share a process. ``dedicated``: the queues that have
    their own. ``outbox``: whether there is one. ``live``: whether browsers receive live events. ``pool``: the flags
    that size the consumer of the shared queues. ``grace``: the grace period of all consumers. ``is_worker``:
    whether they are ``postroom worker``, and not ``process_queue``. ``group``: the group whose worker is the only
    service. ``excluded``: the groups and queues that are left to other services. ``ceiling``: the flag
    ``--max-concurrency`` for all workers, if it is given. ``separate_programs``: whether supervisord's programs have
    no common group. ``deploy_flags``: the flags that ``postroom deploy`` was given, each after a space."""

    user: str
    shared: bool
    dedicated: list[str]
    outbox: bool
    live: bool
    pool: list[str]
    ceiling: list[str]
    grace: float
    is_worker: bool
    group: str | None = None
    excluded: list[str] = []
    separate_programs: bool = False
    deploy_flags: str = ""

    @property
    def exclude_flags(self) -> list[str]:
        return [f"--exclude={name}" for name in self.excluded]

    @property
    def stop_timeout(self) -> int:
        return math.ceil(self.grace) + STOP_MARGIN

    @property
    def has_relay(self) -> bool:
        """Whether the relay is a service of its own. ``postroom worker`` is deployed without it."""
        return self.outbox and not self.is_worker

    def verb(self, *words: str) -> list[str]:
        """Returns the command line that runs ``postroom`` with these words."""
        return [*self.command, *([] if self.app else ["postroom"]), *words, *self.app]

    def consumer(self, which: str) -> list[str]:
        """Returns the command line that runs a consumer. ``which`` is a group, or the flag that selects the queues.
        A dedicated queue does not get the flags of ``pool``."""
        grace = f"--grace={self.grace:g}"  # without it, Celery's tasks would run until the consumer is killed
        verb = ["postroom", "process_queue"] if self.shadowed else ["process_queue"]
        if self.is_worker:
            verb = ["worker"] if self.app else ["postroom", "worker"]
        flags = [*self.exclude_flags, *self.pool] if which in ("--shared", self.group) else []
        return [*self.command, *verb, *self.app, grace, *self.ceiling, which, *flags]

    def services(self) -> dict[str, tuple[str, list[str]]]:
        """Returns the description and command of each service besides the consumers, by name."""
        services = {
            "relay": ("the relay, from the outbox to the queues", self.verb("relay") if self.has_relay else []),
            "live": ("live events for browsers", self.verb("live") if self.live else []),
            "mail": ("receives mails from the mail server", self.mail_server),
        }
        return {name: (what, command) for name, (what, command) in services.items() if command}

    def checks(self) -> list[str]:
        """Returns the names of the checks that must run regularly, each an argument of ``postroom check``."""
        optional = [*(["outbox"] if self.outbox else []), *(["live"] if self.live else [])]
        return ["worker", "queues", "problems", *optional]

    def results(self) -> str:
        return f"/var/lib/{self.name}"

    def within(self, *folders: str) -> bool:
        """Returns whether the commands need any path inside these folders."""
        path = self.environment.get("PYTHONPATH", "").split(os.pathsep)
        needed = [*self.command, self.directory, *self.written, sys.base_prefix, *filter(None, path)]
        if secrets := settings().secrets:
            needed.append(secrets)
        return any(Path(each).is_relative_to(folder) for each in needed for folder in folders)


def plan(
    app: str,
    module: ModuleType,
    *,
    user: str | None = None,
    name: str | None = None,
    pool: Sequence[str] = (),
    ceiling: Sequence[str] = (),
    grace: float | None = None,
    with_secrets: bool = False,
    is_worker: bool = False,
) -> Plan:
    """Reads the queues and settings of the imported ``module``. ``user``: the owner of the processes, by default the
    current one. ``name``: what names begin with after ``postroom-``; by default the namespace, or the name of the
    application: in Django of the folder with ``manage.py``. ``with_secrets``: secrets in the environment are not
    refused, because the caller replaces them by references.

    Raises DeclarationError if no queue has a handler, and SettingsError if the settings do not fit into files."""
    current = settings()
    # The consumer of a flow's queue also serves its companions.
    companions = {name for assignment in registry.assignments().values() for name in assignment.companions}
    assignments = {queue: each for queue, each in registry.assignments().items() if queue not in companions}
    dedicated = [queue for queue, assignment in assignments.items() if assignment.options.dedicated]
    if not assignments:
        raise DeclarationError(
            f"there is nothing to deploy: no queue of {describe_app(app)} has a job or a handler. {NAME_THE_FACTORY}"
        )
    if not with_secrets:
        _refuse_secrets(current)
    broker = new_broker(current.broker, current.secrets)
    if not broker.other_processes:
        raise SettingsError(
            f"{broker.url} lives in one process, so there is nothing to deploy: use sqlite://, postgresql:// or amqp://"
        )
    programs = Programs(
        name=app.partition(":")[0],
        command=[sys.executable, "-m", "postroom"],
        app=[f"--app={app}"],
        directory=str(Path.cwd()),
    )
    if hasattr(module, "postroom_programs"):
        programs = module.postroom_programs()
    name = name or current.namespace or programs.name
    programs.name = "postroom-" + re.sub(r"[^A-Za-z0-9_]+", "-", name)  # cron ignores files with a dot in their names
    programs.environment |= _environment(current)
    if broker.file is not None:
        # The temporary folder has links to the sockets by which processes wake each other.
        programs.written += [str(broker.file.parent), tempfile.gettempdir()]
    if current.history is not None and current.history.startswith("sqlite:///"):
        programs.written.append(str(Path(current.history.removeprefix("sqlite:///")).parent))
    programs.written += [str(source.file.parent) for source in sources() if source.file is not None]
    programs.written = sorted(set(programs.written))
    made = Plan(
        **structs.asdict(programs),
        user=user or getpass.getuser(),
        shared=len(dedicated) < len(assignments),
        dedicated=dedicated,
        outbox=any(source.used for source in sources()),
        live=current.live_secret is not None,
        pool=list(pool),
        ceiling=list(ceiling),
        grace=max(default_grace(is_worker), needed_grace()) if grace is None else grace,
        is_worker=is_worker,
    )
    _refuse_quotes(made)
    return made


def _refuse_quotes(made: Plan) -> None:
    for value in [*made.command, *made.app, made.directory, made.user, *made.environment.values(), *made.written]:
        if not value.isprintable() or '"' in value or "'" in value:
            raise SettingsError(
                f"{value!r} has quotes or unprintable characters, which not every file can hold: rename it"
            )


def through_release_link(resolved: Plan) -> Plan:
    """Returns the plan with paths that outlast a release, if a symbolic link points to the application's folder."""
    folder = Path(resolved.directory)
    # A deployment tool may start this command without a shell, so the usual name of the link is tried too.
    link = find_link(folder, also_try=[folder, *(parent / "current" for parent in folder.parents)])
    if link is None:
        return resolved

    def lasting(text: str) -> str:
        return with_folder_replaced(text, link.resolve(), link)

    environment = {name: lasting(value) for name, value in resolved.environment.items()}
    environment["PWD"] = lasting(resolved.directory)  # A worker finds the link there.
    linked = structs.replace(
        resolved,
        command=[lasting(word) for word in resolved.command],
        mail_server=[lasting(word) for word in resolved.mail_server],
        directory=lasting(resolved.directory),
        written=[lasting(path) for path in resolved.written],
        environment=environment,
    )
    _refuse_quotes(linked)
    return linked


def narrowed(whole: Plan, group: str | None, excluded: Sequence[str]) -> Plan:
    """Returns the plan with only the worker of ``group``, or without the ``excluded`` groups and queues. Raises
    UnknownQueue."""
    if group is not None:
        groups = list(declared_groups())
        if group not in groups:
            raise UnknownQueue(f"no job is declared with group={group!r}{did_you_mean(group, groups)}")
        return structs.replace(whole, group=group, shared=False, dedicated=[], live=False, mail_server=[])
    consumers = queues_by_consumer(excluded)
    dedicated = [queues[0] for name, queues in consumers.items() if name != SHARED_CONSUMER]
    return structs.replace(whole, excluded=list(excluded), shared=SHARED_CONSUMER in consumers, dedicated=dedicated)


def _refuse_secrets(current: Settings) -> None:
    for name in ("encryption_keys", "live_secret", "alerts"):
        if current.sources[name].startswith("environment"):
            raise SettingsError(
                f"{name} comes from the environment, and must not be in the files for production: let the"
                f" application's settings read it from a file, as in configure({name}=Path(…).read_text().strip()),"
                f" and unset POSTROOM_{name.upper()}"
            )
    urls = {
        "broker": current.database or current.broker,
        "management": current.management,
        "history": current.history,
    }
    for name, url in urls.items():
        copied = current.sources[name].startswith(("flag", "environment"))
        if copied and url and masked(url) != url:
            raise SettingsError(
                f"the setting {name}, from {current.sources[name]}, holds a password, which must not be in the files "
                "for production: move it from the URL into a file, and name that file in the setting secrets "
                "(POSTROOM_SECRETS)"
            )


def _environment(current: Settings) -> dict[str, str]:
    """Returns environment variables for the settings that come from a flag or from the environment."""
    environment = {}
    for name in PASSED_ON:
        if current.sources[name].startswith(("flag", "environment")):
            environment[f"POSTROOM_{name.upper()}"] = str(getattr(current, name))
    if "POSTROOM_BROKER" in environment and current.database is not None:
        environment["POSTROOM_BROKER"] = current.database
    if current.sources["live_origins"].startswith("environment"):
        environment["POSTROOM_LIVE_ORIGINS"] = " ".join(current.live_origins)
    if path := os.environ.get("PYTHONPATH"):
        environment["PYTHONPATH"] = os.pathsep.join(str(Path(entry).absolute()) for entry in path.split(os.pathsep))
    return environment
