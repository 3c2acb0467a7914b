"""The units of systemd."""

import re

from .installed import UNITS_FOLDER, installation_line
from .plan import DeploymentPlan

_WORKER_DIRECTIVES = """\
# The worker reports regularly that it works. If it hangs, systemd restarts it.
Type=notify
NotifyAccess=main
TimeoutStartSec=5min
WatchdogSec=90
# SIGTERM goes only to the worker, which stops its executors. Then SIGKILL goes to all that are left.
KillMode=mixed
# If an executor runs out of memory, the worker replaces it.
OOMPolicy=continue
"""


def render(plan: DeploymentPlan) -> str:
    """Returns the systemd units: one for the shared queues, a template for dedicated queues, one for each of
    ``plan.services()``, and a target for all. Each file begins with a comment that gives its path."""
    units = []
    unit_names = []
    if plan.shared:
        description = "the queues that share a process"
        units.append(
            render_service(
                plan, "shared", description, command_line(plan.consumer_command("--shared")), _WORKER_DIRECTIVES
            )
        )
        unit_names.append("shared")
    if plan.group is None:
        command = f"{command_line(plan.consumer_command('--queue='))}%I"
        units.append(render_service(plan, "queue@", "the queue %I", command, _WORKER_DIRECTIVES))
    else:
        command = command_line(plan.consumer_command(plan.group))
        units.append(render_service(plan, "worker", f"the group {plan.group}", command, _WORKER_DIRECTIVES))
        unit_names.append("worker")
    for service in plan.services():
        directives = "LimitNOFILE=65536\n" if service.name == "live" else ""
        units.append(
            render_service(plan, service.name, service.description, command_line(service.command), directives)
        )
        unit_names.append(service.name)
    unit_names += [f"queue@{_escape_instance(queue)}" for queue in plan.dedicated]
    dependencies = "".join(f"Wants={plan.name}-{name}.service\n" for name in unit_names)
    target = f"{plan.name}.target"
    scope = "all queues"
    wanted_by = "multi-user.target"
    if plan.group is not None:  # The commands for the application's target also reach this one.
        scope = f"the group {plan.group}"
        dependencies += f"PartOf={plan.application_name}.target\n"
        wanted_by += f" {plan.application_name}.target"
    return f"""\
# Postroom's workers, printed by `postroom deploy systemd`.
# Print it again after adding a queue that is dedicated=True, live events, or mails that are received.
# Each file follows its name. To install and load them:
#   … postroom deploy systemd{plan.deploy_flags} | sudo awk '/^# file: /{{file=$3}} file{{print > file}}'
#   sudo systemctl daemon-reload && sudo systemctl enable {target} && sudo systemctl restart {target}
# To run new code: sudo systemctl reload {target}
#   Running jobs finish on the old code. Each worker logs "loaded the new code", or why it keeps the old.
# To restart fully, as after upgrading Postroom: sudo systemctl restart {target}
{"".join(units)}
# file: {UNITS_FOLDER}/{target}
[Unit]
Description=Postroom: the workers of {scope}
{dependencies}
[Install]
WantedBy={wanted_by}
"""


def render_service(plan: DeploymentPlan, name: str, description: str, command: str, directives: str = "") -> str:
    """Returns the unit file of a service. ``directives`` are further lines for its section ``[Service]``."""
    unit = f"{plan.name}-{name}.service"
    variables = [f"{variable}={value}" for variable, value in plan.environment.items()]
    environment = "".join(f"Environment={_quote(variable)}\n" for variable in variables)
    if plan.env_file is not None:
        environment += f"EnvironmentFile={escape_percent(plan.env_file)}\n"
    folders = [*plan.written, "/tmp", "/var/tmp"]  # noqa: S108 - jobs share uploads and caches with the web server
    writable_paths = "".join(f"ReadWritePaths={_quote(f'-{folder}')}\n" for folder in folders)
    targets = " ".join(f"{prefix}.target" for prefix in (plan.name, plan.application_name) if prefix)
    return f"""
# file: {UNITS_FOLDER}/{unit}
# {installation_line(plan)}
[Unit]
Description=Postroom: {description}
Wants=network-online.target
After=network-online.target
PartOf={targets}
ReloadPropagatedFrom={targets}
StartLimitIntervalSec=0

[Service]
{directives}Restart=always
RestartSec=2
TimeoutStopSec={plan.stop_timeout}
# A worker reloads its code. Any other program exits, and is started again.
ExecReload=/bin/kill -HUP $MAINPID
ExecStart={command}
User={plan.user}
WorkingDirectory={escape_percent(plan.directory)}
{environment}NoNewPrivileges=yes
ProtectSystem=strict
# It may write only here. To add folders: systemctl edit {unit}
{writable_paths}# PostgreSQL's client cannot use TLS if it is denied access to ~/.postgresql.
ProtectHome=read-only
ProtectKernelTunables=yes
ProtectKernelModules=yes
ProtectControlGroups=yes
RestrictSUIDSGID=yes
LockPersonality=yes
"""


def command_line(words: list[str]) -> str:
    return " ".join(_quote(word).replace("$", "$$") for word in words)


def _escape_instance(queue: str) -> str:
    """Returns the queue's name as the instance name of a unit, escaped as ``systemd-escape`` does."""
    return re.sub(r"^\.|[^a-zA-Z0-9_.:]", lambda match: rf"\x{ord(match[0]):02x}", queue)


def _quote(word: str) -> str:
    word = escape_percent(word.replace("\\", "\\\\"))
    if re.fullmatch(r"[\w@%+=:,./-]+", word, re.ASCII):
        return word
    return f'"{word}"'


def escape_percent(value: str) -> str:
    """Escapes ``%``: supervisord replaces ``%(name)s``, and systemd ``%n``."""
    return value.replace("%", "%%")
