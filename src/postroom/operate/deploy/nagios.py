"""The services of Nagios."""

import shlex

from .plan import DeploymentPlan


def render(plan: DeploymentPlan) -> str:
    """Returns a Nagios configuration with a service for each check. The services read the results that cron has
    written, so Nagios needs no access to the application."""
    name = plan.name
    configuration = f"""\
# Postroom's checks, printed by `postroom deploy nagios{plan.deploy_flags}`. A new queue changes nothing here.
# First install the file that `postroom deploy cron{plan.deploy_flags}` prints. Nagios reads its results.
# The place of this file: /etc/nagios4/conf.d/{name}.cfg (on some systems /etc/nagios/objects/, named in nagios.cfg)
# To load it: sudo nagios4 -v /etc/nagios4/nagios.cfg && sudo systemctl reload nagios4
# Nagios runs the commands as its own user, who must be able to run {plan.command[0]}.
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
        words = [plan.command[0], "-m", "postroom", "check", check, "--cron-read", f"{plan.results_folder()}/{check}"]
        # Unescaped, a dollar sign begins a macro, and a semicolon a comment.
        line = shlex.join(environment + words).replace("$", "$$").replace(";", r"\;")
        configuration += f"""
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
    return configuration
