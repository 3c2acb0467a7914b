"""The units of systemd."""

import re

from .plan import Plan

_CONSUMER = """\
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


def text(plan: Plan) -> str:
    """Returns the systemd units: one for the shared queues, a template for dedicated queues, one for each of
    ``plan.services()``, and a target for all. Each file begins with a comment that gives its path."""
    units, wants = [], []
    if plan.shared:
        what = "the queues that share a process"
        units.append(service(plan, "shared", what, command_line(plan.consumer("--shared")), _CONSUMER))
        wants.append("shared")
    if plan.group is None:
        command = f"{command_line(plan.consumer('--queue='))}%I"
        units.append(service(plan, "queue@", "the queue %I", command, _CONSUMER))
    else:
        command = command_line(plan.consumer(plan.group))
        units.append(service(plan, "worker", f"the group {plan.group}", command, _CONSUMER))
        wants.append("worker")
    for name, (what, words) in plan.services().items():
        units.append(service(plan, name, what, command_line(words), "LimitNOFILE=65536\n" if name == "live" else ""))
        wants.append(name)
    wants += [f"queue@{_instance(queue)}" for queue in plan.dedicated]
    lines = "".join(f"Wants={plan.name}-{each}.service\n" for each in wants)
    target = f"{plan.name}.target"
    served = "all queues" if plan.group is None else f"the group {plan.group}"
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
# file: /etc/systemd/system/{target}
[Unit]
Description=Postroom: the workers of {served}
{lines}
[Install]
WantedBy=multi-user.target
"""


def service(plan: Plan, name: str, what: str, command: str, more: str = "") -> str:
    unit = f"{plan.name}-{name}.service"
    environment = "".join(f"Environment={_quoted(f'{n}={v}')}\n" for n, v in plan.environment.items())
    written = "".join(f"ReadWritePaths={_quoted(f'-{folder}')}\n" for folder in plan.written)
    tmp = "no" if plan.within("/tmp", "/var/tmp") else "yes"  # noqa: S108 - the service must see the project
    return f"""
# file: /etc/systemd/system/{unit}
[Unit]
Description=Postroom: {what}
Wants=network-online.target
After=network-online.target
PartOf={plan.name}.target
ReloadPropagatedFrom={plan.name}.target
StartLimitIntervalSec=0

[Service]
{more}Restart=always
RestartSec=2
TimeoutStopSec={plan.stop_timeout}
# A worker reloads its code. Any other program exits, and is started again.
ExecReload=/bin/kill -HUP $MAINPID
ExecStart={command}
User={plan.user}
WorkingDirectory={literal(plan.directory)}
{environment}NoNewPrivileges=yes
ProtectSystem=strict
# It may write only here. To add folders: systemctl edit {unit}
{written}# PostgreSQL's client cannot use TLS if it is denied access to ~/.postgresql.
ProtectHome=read-only
PrivateTmp={tmp}
ProtectKernelTunables=yes
ProtectKernelModules=yes
ProtectControlGroups=yes
RestrictSUIDSGID=yes
LockPersonality=yes
"""


def command_line(words: list[str]) -> str:
    return " ".join(_quoted(word).replace("$", "$$") for word in words)


def _instance(queue: str) -> str:
    """Returns the queue's name as the instance name of a unit, escaped as ``systemd-escape`` does."""
    return re.sub(r"^\.|[^a-zA-Z0-9_.:]", lambda match: rf"\x{ord(match[0]):02x}", queue)


def _quoted(word: str) -> str:
    word = literal(word.replace("\\", "\\\\"))
    return word if re.fullmatch(r"[\w@%+=:,./-]+", word, re.ASCII) else f'"{word}"'


def literal(value: str) -> str:
    """Escapes ``%``: supervisord replaces ``%(name)s``, and systemd ``%n``."""
    return value.replace("%", "%%")
