"""Collects the facts about an application from which all deployment files are generated."""

import getpass
import math
import os
import pwd
import re
import stat
import sys
from contextlib import suppress
from pathlib import Path
from types import ModuleType

from msgspec import Struct, structs

from postroom.base.settings import DEFAULT_GRACE, Settings, describe_app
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

FORWARDED_SETTINGS = (
    "broker",
    "namespace",
    "environment",
    "secrets",
    "publish_timeout",
    "management",
    "outbox",
    "dashboard_url",
    "celery",
    "history",
    "history_days",
    "history_size",
    "keep_details",
    "live_url",
    "live_audiences",
    "live_queues",
)
"""The settings that the files repeat if they come from a flag or the environment. ``release`` is left out, because
the files outlast a release, and so are keys and URLs with a password."""


class Programs(Struct, kw_only=True):
    """How the programs of an application are started.

    The application's module may have a function ``postroom_programs`` that returns this.

    Attributes:
        name: The name of the application.
        variant: What tells it from other applications with the same code.
        command: The command line before the subcommand, such as ``python -m postroom``.
        app: The flag ``--app``, or nothing if the command needs none.
        directory: The working directory.
        environment: The variables that the programs need besides Postroom's.
        import_environment: The variables with which a plain import of the application sets it up as they do.
        written: The folders in which they write, as far as the settings say.
        mail_server: The command that receives mails, if the application receives any.
    """

    name: str
    variant: str
    command: list[str]
    app: list[str]
    directory: str
    environment: dict[str, str] = {}
    import_environment: dict[str, str] = {}
    written: list[str] = []
    mail_server: list[str] = []


class AuxiliaryService(Struct, frozen=True):
    """A program that is deployed besides the consumers."""

    name: str
    description: str
    command: list[str]


class DeploymentPlan(Programs):
    """The facts from which all deployment files are generated. Paths are absolute.

    Attributes:
        name: The prefix of all names, so that several applications can run on one server.
        user: The owner of the processes.
        shared: Whether any queues share a consumer.
        dedicated: The queues that have a consumer of their own.
        outbox: Whether the application uses an outbox.
        live: Whether browsers receive live events.
        pool: The flags that size the consumer of the shared queues.
        ceiling: The flag ``--max-concurrency`` for all workers, if it is given.
        grace: The grace period of all consumers.
        env_file: The file with the application's environment variables, if any.
        group: The group whose worker is the only service, if any.
        application_name: The ``name`` of the application's other files, if this plan is for a group.
        excluded: The groups and queues that are left to other services.
        separate_programs: Whether supervisord's programs have no common group.
        deploy_flags: The flags that ``postroom deploy`` was given, each after a space.
    """

    user: str
    outbox: bool
    live: bool
    pool: list[str]
    ceiling: list[str]
    grace: float
    env_file: str | None
    shared: bool = False
    dedicated: list[str] = []
    group: str | None = None
    application_name: str = ""
    excluded: list[str] = []
    separate_programs: bool = False
    deploy_flags: str = ""

    @property
    def exclude_flags(self) -> list[str]:
        return [f"--exclude={name}" for name in self.excluded]

    @property
    def stop_timeout(self) -> int:
        return math.ceil(self.grace) + STOP_MARGIN

    def postroom_command(self, *words: str) -> list[str]:
        """Returns the command line that runs ``postroom`` with these words."""
        if self.app:
            return [*self.command, *words, *self.app]
        return [*self.command, "postroom", *words]  # This is a management command of Django.

    def consumer_command(self, selector: str) -> list[str]:
        """Returns the command line that runs a consumer. ``selector`` is a group, or the flag that selects the
        queues. A dedicated queue does not get the flags of ``pool``."""
        grace = f"--grace={self.grace:g}"  # without it, Celery's tasks would run until the consumer is killed
        command = [*self.postroom_command("worker"), grace, *self.ceiling, selector]
        if selector in ("--shared", self.group):
            command += [*self.exclude_flags, *self.pool]
        return command

    def services(self) -> list[AuxiliaryService]:
        """Returns the services that the application needs besides its consumers."""
        services = []
        if self.live:
            services.append(AuxiliaryService("live", "live events for browsers", self.postroom_command("live")))
        if self.mail_server:
            services.append(AuxiliaryService("mail", "receives mails from the mail server", self.mail_server))
        return services

    def checks(self) -> list[str]:
        """Returns the names of the checks that must run regularly, each an argument of ``postroom check``."""
        checks = ["worker", "queues", "problems"]
        if self.outbox:
            checks.append("outbox")
        if self.live:
            checks.append("live")
        return checks

    def results_folder(self) -> str:
        return f"/var/lib/{self.name}"

    def with_env_file(self, command: list[str]) -> list[str]:
        """Returns a command line that runs ``command`` with the variables of ``env_file``."""
        if self.env_file is None:
            return command
        return [command[0], "-m", f"{__package__}.env_file", self.env_file, *command]


def build_plan(
    app: str,
    module: ModuleType,
    *,
    user: str | None,
    name: str | None,
    pool: list[str],
    ceiling: list[str],
    grace: float | None,
    image: str | None,
    env_file: str | None,
) -> DeploymentPlan:
    """Returns the plan for the queues and settings of an application that has been imported as ``module``.

    ``name`` follows ``postroom-`` in all names. It defaults to the namespace, or else to a name after the ``image``,
    or else to the application's name. The other options become attributes of the plan. Pass the result to
    ``select_workers``.

    Raises DeclarationError if no queue has a handler, and SettingsError if the settings do not fit into files.
    """
    app_settings = settings()
    if not registry.assignments():
        raise DeclarationError(
            f"there is nothing to deploy: no queue of {describe_app(app)} has a job or a handler. {NAME_THE_FACTORY}"
        )
    broker = new_broker(app_settings.broker, app_settings.secrets)
    if not broker.other_processes:
        raise SettingsError(
            f"{broker.url} lives in one process, so there is nothing to deploy: use sqlite://, postgresql:// or amqp://"
        )
    programs = Programs(
        name=app.partition(":")[0],
        variant=app.partition(":")[0],
        command=[sys.executable, "-m", "postroom"],
        app=[f"--app={app}"],
        directory=str(Path.cwd()),
    )
    if hasattr(module, "postroom_programs"):
        programs = module.postroom_programs()
    if image is not None:
        programs.name = _name_after_image(image, programs.variant)
    name = name or app_settings.namespace or programs.name
    programs.name = "postroom-" + re.sub(r"[^A-Za-z0-9_]+", "-", name)  # cron ignores files with a dot in their names
    programs.environment |= _environment(app_settings)
    programs.written = sorted({*programs.written, *_storage_folders(broker.file, app_settings.history)})
    if grace is None:
        grace = max(DEFAULT_GRACE, needed_grace())
    plan = DeploymentPlan(
        **structs.asdict(programs),
        user=user or _default_user(programs),
        outbox=any(source.used for source in sources()),
        live=app_settings.live_secret is not None,
        pool=pool,
        ceiling=ceiling,
        grace=grace,
        env_file=env_file and str(Path(env_file).absolute()),
    )
    _refuse_quotes(plan)
    return plan


def _name_after_image(image: str, variant: str) -> str:
    """Returns the image's repository without its registry, and the ``variant``. In containers, the folder and the
    module of many applications are called ``app``."""
    first, *rest = image.partition("@")[0].split("/")
    has_registry = bool(rest) and ("." in first or ":" in first or first == "localhost")
    words = [word.partition(":")[0] for word in (rest if has_registry else [first, *rest])]
    if variant.partition(".")[0] == words[-1]:
        words.pop()
    return "-".join(filter(None, [*words, variant]))


def _default_user(programs: Programs) -> str:
    """Returns the current user. In place of root, returns the owner of the application's data or code, which is root
    only if nobody else can write the data. Raises SettingsError."""
    if os.getuid() != 0:
        return getpass.getuser()
    data = [path.stat() for path in map(Path, programs.written) if path.exists()]
    for folder in [*data, Path(programs.directory).stat()]:
        if folder.st_uid != 0:
            with suppress(KeyError):
                return pwd.getpwuid(folder.st_uid).pw_name
    if any(folder.st_uid == 0 and not folder.st_mode & (stat.S_IWGRP | stat.S_IWOTH) for folder in data):
        return "root"
    raise SettingsError("the services would run as root: name the user of your web application with --user NAME")


def _storage_folders(broker_file: Path | None, history_url: str | None) -> list[str]:
    """Returns the folders that must be writable because the broker, the history or an outbox uses SQLite."""
    folders = [str(source.file.parent) for source in sources() if source.file is not None]
    if broker_file is not None:
        folders.append(str(broker_file.parent))
    if history_url is not None and history_url.startswith("sqlite:///"):
        folders.append(str(Path(history_url.removeprefix("sqlite:///")).parent))
    return folders


def _refuse_quotes(plan: DeploymentPlan) -> None:
    paths = [plan.directory, plan.env_file or "", *plan.written]
    for value in [*plan.command, *plan.app, plan.user, *plan.environment.values(), *paths]:
        if not value.isprintable() or re.search(r"""["'\\]| $""", value):
            raise SettingsError(
                f"{value!r} has a quote, a backslash, an unprintable character or a space at its end, which not every"
                " file can hold: rename it"
            )


def through_release_link(plan: DeploymentPlan) -> DeploymentPlan:
    """Returns the plan with paths that outlast a release, if a symbolic link points to the application's folder."""
    folder = Path(plan.directory)
    # A deployment tool may start this command without a shell, so the usual name of the link is tried too.
    link = find_link(folder, also_try=[folder, *(parent / "current" for parent in folder.parents)])
    if link is None:
        return plan

    def use_link(text: str) -> str:
        return with_folder_replaced(text, link.resolve(), link)

    environment = {name: use_link(value) for name, value in plan.environment.items()}
    environment["PWD"] = use_link(plan.directory)  # A worker finds the link there.
    linked_plan = structs.replace(
        plan,
        command=[use_link(word) for word in plan.command],
        mail_server=[use_link(word) for word in plan.mail_server],
        directory=use_link(plan.directory),
        env_file=plan.env_file and use_link(plan.env_file),
        written=[use_link(path) for path in plan.written],
        environment=environment,
    )
    _refuse_quotes(linked_plan)
    return linked_plan


def select_workers(plan: DeploymentPlan, group: str | None, excluded: list[str]) -> DeploymentPlan:
    """Returns the plan with only the worker of ``group``, or with those of all but the ``excluded`` groups and
    queues. Raises UnknownQueue."""
    if group is not None:
        groups = list(declared_groups())
        if group not in groups:
            raise UnknownQueue(f"no job is declared with group={group!r}{did_you_mean(group, groups)}")
        return structs.replace(plan, group=group, live=False, mail_server=[])
    consumers = queues_by_consumer(excluded)
    dedicated = [queues[0] for name, queues in consumers.items() if name != SHARED_CONSUMER]
    return structs.replace(plan, excluded=excluded, shared=SHARED_CONSUMER in consumers, dedicated=dedicated)


def _environment(app_settings: Settings) -> dict[str, str]:
    """Returns environment variables for the settings that come from a flag or from the environment."""
    environment = {}
    for name in FORWARDED_SETTINGS:
        if app_settings.sources[name].startswith(("flag", "environment")):
            environment[f"POSTROOM_{name.upper()}"] = str(getattr(app_settings, name))
    if "POSTROOM_BROKER" in environment and app_settings.database is not None:
        environment["POSTROOM_BROKER"] = app_settings.database
    for name in ("POSTROOM_BROKER", "POSTROOM_MANAGEMENT", "POSTROOM_HISTORY"):
        if masked(environment.get(name, "")) != environment.get(name):
            environment.pop(name, None)
    if app_settings.sources["live_origins"].startswith("environment"):
        environment["POSTROOM_LIVE_ORIGINS"] = " ".join(app_settings.live_origins)
    if path := os.environ.get("PYTHONPATH"):
        environment["PYTHONPATH"] = os.pathsep.join(str(Path(entry).absolute()) for entry in path.split(os.pathsep))
    return environment
