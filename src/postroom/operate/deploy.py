"""``postroom deploy``: the files for supervisord, systemd, cron, Nagios and Prometheus."""

import getpass
import math
import os
import re
import shlex
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct, structs

from postroom.errors import DeclarationError, SettingsError
from postroom.policy.checks import CheckState
from postroom.queues import registry
from postroom.queues.discovery import NAME_THE_FACTORY
from postroom.relay.sources import sources
from postroom.runtime.runtime import connect, settings
from postroom.settings import DEFAULT_GRACE, Settings
from postroom.url import masked

from .import_application import load
from .run_checks import LATE

STOP_MARGIN = 5
"""Seconds after the grace period until a process that does not stop is killed."""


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
    that size the consumer of the shared queues. ``grace``: the grace period of all consumers."""

    user: str
    shared: bool
    dedicated: list[str]
    outbox: bool
    live: bool
    pool: list[str]
    grace: float

    @property
    def stop_timeout(self) -> int:
        return math.ceil(self.grace) + STOP_MARGIN

    def verb(self, *words: str) -> list[str]:
        """Returns the command line that runs ``postroom`` with these words."""
        return [*self.command, *([] if self.app else ["postroom"]), *words, *self.app]

    def consumer(self, which: str) -> list[str]:
        """The command ``process_queue``. ``which``: the flag that selects queues."""
        grace = [] if self.grace == DEFAULT_GRACE else [f"--grace={self.grace:g}"]
        verb = ["postroom", "process_queue"] if self.shadowed else ["process_queue"]
        return [*self.command, *verb, *self.app, *grace, which, *(self.pool if which == "--shared" else [])]

    def services(self) -> dict[str, tuple[str, list[str]]]:
        """Returns the description and command of each service besides the consumers, by name."""
        services = {
            "relay": ("the relay, from the outbox to the queues", self.verb("relay") if self.outbox else []),
            "live": ("live events for browsers", self.verb("live") if self.live else []),
            "mail": ("receives mails from the mail server", self.mail_server),
        }
        return {name: (what, command) for name, (what, command) in services.items() if command}

    def checks(self) -> list[str]:
        """Returns the arguments of ``check`` that must run regularly."""
        return ["worker", "queues", *(["outbox"] if self.outbox else []), *(["live"] if self.live else [])]

    def results(self) -> str:
        return f"/var/lib/{self.name}"

    def within(self, *folders: str) -> bool:
        """Returns whether the commands need any path inside these folders."""
        path = self.environment.get("PYTHONPATH", "").split(os.pathsep)
        needed = [*self.command, self.directory, *self.written, sys.base_prefix, *filter(None, path)]
        return any(Path(each).is_relative_to(folder) for each in needed for folder in folders)


def plan(
    app: str, user: str | None = None, name: str | None = None, pool: Sequence[str] = (), grace: float = DEFAULT_GRACE
) -> Plan:
    """Imports the application and reads its queues and settings. ``user``: the owner of the processes, by default the
    current one. ``name``: what names begin with after ``postroom-``; by default the namespace, or the name of the
    application: in Django of the folder with ``manage.py``.

    Raises DeclarationError if no queue has a worker, and SettingsError if the settings do not fit into files."""
    module = load(app)
    current = settings()
    # The consumer of a flow's queue also serves its companions.
    companions = {name for assignment in registry.assignments().values() for name in assignment.companions}
    assignments = {queue: each for queue, each in registry.assignments().items() if queue not in companions}
    dedicated = [queue for queue, assignment in assignments.items() if assignment.options.dedicated]
    if not assignments:
        raise DeclarationError(f"there is nothing to deploy: no queue of {app} has a worker. {NAME_THE_FACTORY}")
    _refuse_secrets(current)
    broker = connect(current.broker, current.secrets)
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
        grace=grace,
    )
    for value in [*made.command, *made.app, made.directory, made.user, *made.environment.values(), *made.written]:
        if not value.isprintable() or '"' in value or "'" in value:
            raise SettingsError(
                f"{value!r} has quotes or unprintable characters, which not every file can hold: rename it"
            )
    return made


def _refuse_secrets(current: Settings) -> None:
    for name in ("live_secret", "alerts"):
        if current.sources[name].startswith("environment"):
            raise SettingsError(
                f"{name} comes from the environment, and must not be in the files for production: let the"
                " application's settings read it from a file"
            )
    for name, url in (("broker", current.database or current.broker), ("management", current.management or "")):
        copied = current.sources[name].startswith(("flag", "environment"))
        if copied and masked(url) != url:
            raise SettingsError(
                f"the setting {name}, from {current.sources[name]}, holds a password, which must not be in the files "
                "for production: put it into a file of its own and name that file in the setting secrets"
            )


def _environment(current: Settings) -> dict[str, str]:
    """Returns environment variables for the settings that come from a flag or from the environment."""
    environment = {}
    live = ("live_url", "live_audiences", "live_queues")
    for name in ("broker", "namespace", "secrets", "publish_timeout", "management", "outbox", *live):
        if current.sources[name].startswith(("flag", "environment")):
            environment[f"POSTROOM_{name.upper()}"] = str(getattr(current, name))
    if "POSTROOM_BROKER" in environment and current.database is not None:
        environment["POSTROOM_BROKER"] = current.database
    if current.sources["live_origins"].startswith("environment"):
        environment["POSTROOM_LIVE_ORIGINS"] = " ".join(current.live_origins)
    if path := os.environ.get("PYTHONPATH"):
        environment["PYTHONPATH"] = os.pathsep.join(str(Path(entry).absolute()) for entry in path.split(os.pathsep))
    return environment


def supervisor(plan: Plan) -> str:
    """For supervisord: a group with one program for queues that share a process, one for each dedicated queue, the
    relay, the live server and the server for mails."""
    programs = {
        **{f"{plan.name}-{name}": command for name, (_, command) in plan.services().items()},
        **({f"{plan.name}-shared": plan.consumer("--shared")} if plan.shared else {}),
        **{f"{plan.name}-queue@{queue}": plan.consumer(f"--queue={queue}") for queue in plan.dedicated},
    }
    environment = ",".join(f'{name}="{value}"' for name, value in plan.environment.items())
    text = f"""\
; Postroom's workers, printed by `postroom deploy supervisor`. A new queue needs a restart.
; Print the file again after adding a queue that is dedicated=True, live events, or mails that are received.
; Its place: /etc/supervisor/conf.d/{plan.name}.conf (on some systems /etc/supervisord.d/{plan.name}.ini)
; To load it: supervisorctl update
; To run new code: supervisorctl restart {plan.name}:*
; supervisord rotates the logs itself.

[group:{plan.name}]
programs={",".join(programs)}
"""
    for name, command in programs.items():
        text += f"""
[program:{name}]
command={_literal(shlex.join(command))}
directory={_literal(plan.directory)}
user={plan.user}
{f"environment={_literal(environment)}" if environment else "; no environment is needed"}
autostart=true
autorestart=true
startsecs=3
startretries=60
stopsignal=TERM
stopwaitsecs={plan.stop_timeout}
killasgroup=true
redirect_stderr=true
stdout_logfile=/var/log/supervisor/{name}.log
"""
    return text


def _literal(value: str) -> str:
    """Escapes ``%``: supervisord replaces ``%(name)s``, and systemd ``%n``."""
    return value.replace("%", "%%")


_CONSUMER = """\
# The consumer reports regularly that it works. If it hangs, systemd restarts it.
Type=notify
NotifyAccess=main
TimeoutStartSec=5min
WatchdogSec=90
# SIGTERM goes only to the consumer, which stops its executors. Then SIGKILL goes to all that are left.
KillMode=mixed
# If an executor runs out of memory, the consumer replaces it.
OOMPolicy=continue
"""


def systemd(plan: Plan) -> str:
    """For systemd: a unit for queues that share a process, a template for dedicated ones, the relay, the live server,
    the server for mails, and a target for all. Each file begins with a line that says where it goes."""
    units, wants = [], []
    if plan.shared:
        what = "the queues that share a process"
        units.append(_unit(plan, "shared", what, _command(plan.consumer("--shared")), _CONSUMER))
        wants.append("shared")
    command = f"{_command(plan.consumer('--queue='))}%I"
    units.append(_unit(plan, "queue@", "the queue %I", command, _CONSUMER))
    for name, (what, words) in plan.services().items():
        units.append(_unit(plan, name, what, _command(words), "LimitNOFILE=65536\n" if name == "live" else ""))
        wants.append(name)
    wants += [f"queue@{_instance(queue)}" for queue in plan.dedicated]
    lines = "".join(f"Wants={plan.name}-{each}.service\n" for each in wants)
    target = f"{plan.name}.target"
    return f"""\
# Postroom's workers, printed by `postroom deploy systemd`. A new queue needs a restart.
# Print it again after adding a queue that is dedicated=True, live events, or mails that are received.
# Each file stands below its name. To install and load them:
#   … postroom deploy systemd | sudo awk '/^# file: /{{file=$3}} file{{print > file}}'
#   sudo systemctl daemon-reload && sudo systemctl enable {target} && sudo systemctl restart {target}
# To run new code: sudo systemctl restart {target}
{"".join(units)}
# file: /etc/systemd/system/{target}
[Unit]
Description=Postroom: the workers of all queues
{lines}
[Install]
WantedBy=multi-user.target
"""


def _unit(plan: Plan, name: str, what: str, command: str, more: str = "") -> str:
    unit = f"{plan.name}-{name}.service"
    environment = "".join(f"Environment={_quoted(f'{n}={v}')}\n" for n, v in plan.environment.items())
    written = "".join(f"ReadWritePaths={_quoted(f'-{folder}')}\n" for folder in plan.written)
    home = "read-only" if plan.within("/home", "/root") else "yes"
    tmp = "no" if plan.within("/tmp", "/var/tmp") else "yes"  # noqa: S108 - the service must see the project
    return f"""
# file: /etc/systemd/system/{unit}
[Unit]
Description=Postroom: {what}
Wants=network-online.target
After=network-online.target
PartOf={plan.name}.target
StartLimitIntervalSec=0

[Service]
{more}Restart=always
RestartSec=2
TimeoutStopSec={plan.stop_timeout}
ExecStart={command}
User={plan.user}
WorkingDirectory={_literal(plan.directory)}
{environment}NoNewPrivileges=yes
ProtectSystem=strict
# It may write only here. To add folders: systemctl edit {unit}
{written}ProtectHome={home}
PrivateTmp={tmp}
ProtectKernelTunables=yes
ProtectKernelModules=yes
ProtectControlGroups=yes
RestrictSUIDSGID=yes
LockPersonality=yes
"""


def _command(words: list[str]) -> str:
    return " ".join(_quoted(word).replace("$", "$$") for word in words)


def _instance(queue: str) -> str:
    """The queue's name as ``systemd-escape`` writes it."""
    return re.sub(r"^\.|[^a-zA-Z0-9_.:]", lambda match: rf"\x{ord(match[0]):02x}", queue)


def _quoted(word: str) -> str:
    word = _literal(word.replace("\\", "\\\\"))
    return word if re.fullmatch(r"[\w@%+=:,./-]+", word, re.ASCII) else f'"{word}"'


def cron(plan: Plan) -> str:
    """For ``/etc/cron.d``: runs the checks each minute, and writes the results into files."""
    environment = "".join(f'{name}="{value}"\n' for name, value in plan.environment.items())
    text = f"""\
# Postroom's checks, printed by `postroom deploy cron`. The checks know the queues themselves.
# Its place: /etc/cron.d/{plan.name}
# Create the folder for the results once: sudo install -d -o {plan.user} {plan.results()}
SHELL=/bin/sh
{environment}"""
    for check in plan.checks():
        command = shlex.join(plan.verb("check", check, "--cron", f"{plan.results()}/{check}"))
        # An unescaped percent sign would end the line. Cron mails what the check prints to stderr.
        words = f"cd {shlex.quote(plan.directory)} && {command} >/dev/null".replace("%", r"\%")
        text += f"* * * * * {plan.user} {words}\n"
    return text


def nagios(plan: Plan) -> str:
    """For Nagios: a service for each check. It reads the results that cron wrote, so it needs no access to the
    application."""
    name = plan.name
    text = f"""\
# Postroom's checks, printed by `postroom deploy nagios`. A new queue changes nothing here.
# First install the file that `postroom deploy cron` prints: it writes the results that Nagios reads.
# The place of this file: /etc/nagios4/conf.d/{name}.cfg (on some systems /etc/nagios/objects/, named in nagios.cfg)
# To load it: sudo nagios4 -v /etc/nagios4/nagios.cfg && sudo systemctl reload nagios4
# Nagios runs the commands as its own user, who must be able to run {sys.executable}.
# The contact group admins and the period 24x7 are those of the files Nagios comes with.

define host {{
    host_name                   {name}
    alias                       Postroom's queues
    address                     127.0.0.1
    max_check_attempts          1
    contact_groups              admins
}}

define service {{
    name                        {name}-check
    register                    0
    host_name                   {name}
    check_interval              1
    retry_interval              1
    max_check_attempts          2
    check_period                24x7
    notification_period         24x7
    contact_groups              admins
}}
"""
    path = plan.environment.get("PYTHONPATH")
    environment = ["env", f"PYTHONPATH={path}"] if path else []
    for check in plan.checks():
        words = [sys.executable, "-m", "postroom", "check", check, "--cron-read", f"{plan.results()}/{check}"]
        # Unescaped, a dollar sign begins a macro, and a semicolon a comment.
        line = shlex.join(environment + words).replace("$", "$$").replace(";", r"\;")
        text += f"""
define command {{
    command_name                {name}-{check}
    command_line                {line}
}}

define service {{
    use                         {name}-check
    service_description         {check}
    check_command               {name}-{check}
}}
"""
    return text


_PROBLEMS = {
    CheckState.STUCK: "events wait, and none is finished",
    CheckState.FAILING: "its worker fails with every event",
    CheckState.NEEDS_NEWER_CODE: "events wait for newer code than its workers have",
    CheckState.NO_CONSUMERS: "no process_queue runs for it",
    CheckState.NO_QUEUE: "it does not exist in the broker",
    CheckState.NOT_CONSUMING: "a consumer is connected, but does not process events",
    CheckState.OTHER_PROJECT: "another project consumes it too",
    CheckState.NO_ANSWER: "a consumer does not answer",
    CheckState.NO_FIGURES: "the broker has no numbers of it",
    CheckState.BACKLOG_BURST: "many events came at once, and will take too long",
    CheckState.BACKLOG_STEADY: "more events arrive than are finished",
    CheckState.LONG_RUNNING: "an event runs for too long",
    CheckState.DEAD_LETTERS: "there are dead letters",
    CheckState.PAUSED: "it is paused",
    CheckState.STOPPING: "its only consumer is stopping",
}
"""What the alert for each ``postroom_problem`` says about the queue."""


def prometheus(plan: Plan) -> str:
    """For Prometheus: the job that reads the numbers, the alerts, and a systemd unit for ``postroom metrics``."""
    job = f'{{job="{plan.name}"}}'
    alerts = [
        _alert("NoMetrics", f"up{job} == 0", "postroom metrics does not answer", "no-metrics"),
        _alert("NoBroker", f"postroom_broker_up{job} == 0", "the broker is away", "no-broker"),
    ]
    for state, summary in _PROBLEMS.items():
        name = state.value.title().replace("-", "")
        expression = f'postroom_problem{{job="{plan.name}",state="{state.value}"}} == 1'
        alerts.append(_alert(name, expression, f"{{{{ $labels.queue }}}}: {summary}", state.value, ""))
    crashes = f"increase(postroom_executors_died_total{job}[10m]) > 3"
    what = "{{ $labels.queue }}: its executors crash again and again"
    alerts.append(_alert("Crashes", crashes, what, "not-consuming"))
    if plan.outbox:
        late = f"postroom_outbox_oldest_age_seconds{job} > {LATE[1]:g}"
        what = "events wait in the outbox of {{ $labels.database }}"
        alerts.append(_alert("OutboxLate", late, what, "outbox-late"))
        relays = f"postroom_relays{job} == 0"
        alerts.append(_alert("NoRelay", relays, "no relay runs for {{ $labels.database }}", "no-relay"))
    command = _command(plan.verb("metrics", "--serve"))
    unit = _unit(plan, "metrics", "the numbers for Prometheus", command)
    return f"""\
# Postroom's numbers and alerts, printed by `postroom deploy prometheus`. A new queue changes nothing here.
# Each file stands below its name. To install and load them:
#   … postroom deploy prometheus | sudo awk '/^# file: /{{file=$3}} file{{print > file}}'
#   sudo systemctl daemon-reload && sudo systemctl enable --now {plan.name}-metrics
# In /etc/prometheus/prometheus.yml, name the first one under scrape_config_files and the second one under rule_files.
# Then reload Prometheus. Before 2.43 it has no scrape_config_files: copy the job into scrape_configs.

# file: /etc/prometheus/{plan.name}.scrape.yml
scrape_configs:
  - job_name: {plan.name}
    scrape_interval: 30s
    static_configs:
      - targets: ["127.0.0.1:8009"]

# file: /etc/prometheus/{plan.name}.rules.yml
groups:
  - name: {plan.name}
    rules:
{"".join(alerts)}{unit}"""


def _alert(name: str, expression: str, summary: str, topic: str, severity: str = "critical") -> str:
    """Returns an alerting rule. ``topic``: for ``postroom help``. ``severity``: empty if the expression has one."""
    labels = f"        labels:\n          severity: {severity}\n" if severity else ""
    return f"""\
      - alert: Postroom{name}
        expr: {expression}
        for: 2m
{labels}        annotations:
          summary: "{summary}"
          runbook: postroom help {topic}
"""
