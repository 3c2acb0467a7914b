"""The configuration of supervisord."""

import pwd
import shlex

from .plan import Plan
from .systemd import literal


def text(plan: Plan) -> str:
    """Returns a program for the shared queues, one for each dedicated queue, and one for
    each of ``plan.services()``."""
    programs = {
        **{f"{plan.name}-{name}": command for name, (_, command) in plan.services().items()},
        **({f"{plan.name}-shared": plan.consumer("--shared")} if plan.shared else {}),
        **{f"{plan.name}-queue@{queue}": plan.consumer(f"--queue={queue}") for queue in plan.dedicated},
    }
    if plan.group is not None:
        programs[f"{plan.name}-worker"] = plan.consumer(plan.group)
    # supervisord passes on its own HOME. PostgreSQL's client cannot use TLS if it may not read that folder.
    variables = {**plan.environment, "HOME": _home(plan.user)}
    environment = ",".join(f'{name}="{value}"' for name, value in variables.items())
    printed = _instructions(plan, list(programs))
    if not plan.separate_programs:
        printed += f"\n[group:{plan.name}]\nprograms={','.join(programs)}\n"
    for name, command in programs.items():
        printed += f"""
[program:{name}]
command={literal(shlex.join(command))}
directory={literal(plan.directory)}
user={plan.user}
environment={literal(environment)}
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
    return printed


def _instructions(plan: Plan, programs: list[str]) -> str:
    if plan.separate_programs:
        # Each program is a group of its own. A signal to a bare name would fail if that program is not running.
        groups = " ".join(f"{name}:*" for name in programs)
        about_update = (
            "This restarts the changed programs. To add one and stop no other: supervisorctl update PROGRAM"
        )
    else:
        groups = f"{plan.name}:*"
        about_update = (
            "After a change, this stops all programs until the last job has ended. See --separate-programs."
        )
    return f"""\
; Postroom's workers, printed by `postroom deploy supervisor{plan.deploy_flags}`.
; Print the file again after adding a queue that is dedicated=True, live events, or mails that are received.
; Its place: /etc/supervisor/conf.d/{plan.name}.conf (on some systems /etc/supervisord.d/{plan.name}.ini)
; To load it: supervisorctl update
;   {about_update}
; To run new code: supervisorctl signal HUP {groups}
;   Running jobs finish on the old code. Each worker logs "loaded the new code", or why it keeps the old.
; To restart fully, as after upgrading Postroom: supervisorctl signal TERM {groups} && supervisorctl start {groups}
;   Each program starts again at once, whereas `supervisorctl restart` would wait for the slowest.
;   The second command starts those that were stopped or had given up (FATAL).
; supervisord rotates the logs itself.
"""


def _home(user: str) -> str:
    try:
        return pwd.getpwnam(user).pw_dir
    except KeyError:  # the file is for another host
        return f"/home/{user}"
