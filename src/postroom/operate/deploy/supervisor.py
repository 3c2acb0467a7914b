"""The configuration of supervisord."""

import pwd
import re
import shlex

from postroom.errors import SettingsError

from .installed import SUPERVISOR_FILES, installation_line
from .plan import DeploymentPlan
from .systemd import escape_percent


def render(plan: DeploymentPlan) -> str:
    """Returns a program for the shared queues, one for each dedicated queue, and one for
    each of ``plan.services()``."""
    programs = {f"{plan.name}-{service.name}": service.command for service in plan.services()}
    if plan.shared:
        programs[f"{plan.name}-shared"] = plan.consumer_command("--shared")
    for queue in plan.dedicated:
        programs[f"{plan.name}-queue@{queue}"] = plan.consumer_command(f"--queue={queue}")
    if plan.group is not None:
        programs[f"{plan.name}-worker"] = plan.consumer_command(plan.group)
    # supervisord passes on its own HOME. PostgreSQL's client cannot use TLS if it may not read that folder.
    variables = {**plan.environment, "HOME": _home_folder(plan.user)}
    environment = ",".join(f'{name}="{value}"' for name, value in variables.items())
    configuration = _render_instructions(plan, list(programs))
    if not plan.separate_programs:
        configuration += f"\n[group:{plan.name}]\nprograms={','.join(programs)}\n"
    for name, command in programs.items():
        configuration += f"""
[program:{name}]
command={_escape(shlex.join(plan.with_env_file(command)))}
directory={_escape(plan.directory)}
user={plan.user}
environment={_escape(environment)}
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
    return configuration


def _render_instructions(plan: DeploymentPlan, programs: list[str]) -> str:
    if plan.separate_programs:
        # Each program is a group of its own. A signal to a bare name would fail if that program is not running.
        groups = " ".join(f"{name}:*" for name in programs)
        update_note = "This restarts the changed programs. To add one and stop no other: supervisorctl update PROGRAM"
    else:
        groups = f"{plan.name}:*"
        update_note = "After a change, this stops all programs until the last job has ended. See --separate-programs."
    exclusion_note = ""
    if plan.excluded:
        names = ", ".join(plan.excluded)
        exclusion_note = f"; Neither command reaches the workers of {names}: see the top of their files.\n"
    place, other_place = (pattern.format(plan.name) for pattern in SUPERVISOR_FILES)
    return f"""\
; Postroom's workers, printed by `postroom deploy supervisor{plan.deploy_flags}`.
; Print the file again after adding a queue that is dedicated=True, live events, or mails that are received.
; Its place: {place} (on some systems {other_place})
; To install it: … postroom deploy supervisor{plan.deploy_flags} | sudo awk '{{print > "{place}"}}'
; To load it: supervisorctl update
;   {update_note}
; To run new code: supervisorctl signal HUP {groups}
;   Running jobs finish on the old code. Each worker logs "loaded the new code", or why it keeps the old.
; To restart fully, as after upgrading Postroom: supervisorctl signal TERM {groups} && supervisorctl start {groups}
;   Each program starts again at once, whereas `supervisorctl restart` would wait for the slowest.
;   The second command starts those that were stopped or had given up (FATAL).
{exclusion_note}; supervisord rotates the logs itself.
; {installation_line(plan)}
"""


def _escape(value: str) -> str:
    if re.search(r" [;#]", value):
        raise SettingsError(f"supervisord would take the ' ;' or ' #' in {value!r} for a comment: rename that path")
    return escape_percent(value)


def _home_folder(user: str) -> str:
    try:
        return pwd.getpwnam(user).pw_dir
    except KeyError:  # the file is for another host
        return f"/home/{user}"
