"""The crontab that runs the checks."""

import shlex

from .plan import DeploymentPlan


def render(plan: DeploymentPlan) -> str:
    """Returns a file for ``/etc/cron.d`` that runs each check once a minute and writes its result into a file."""
    environment = "".join(f'{name}="{value}"\n' for name, value in plan.environment.items())
    crontab = f"""\
# Postroom's checks, printed by `postroom deploy cron{plan.deploy_flags}`. The checks know the queues themselves.
# Its place: /etc/cron.d/{plan.name}
# Create the folder for the results once: sudo install -d -o {plan.user} {plan.results_folder()}
SHELL=/bin/sh
{environment}"""
    for check in plan.checks():
        command = shlex.join(plan.postroom_command("check", check, "--cron", f"{plan.results_folder()}/{check}"))
        # An unescaped percent sign would end the line. Cron mails what the check prints to stderr.
        shell_command = f"cd {shlex.quote(plan.directory)} && {command} >/dev/null".replace("%", r"\%")
        crontab += f"* * * * * {plan.user} {shell_command}\n"
    return crontab
