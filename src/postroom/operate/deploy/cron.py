"""The crontab that runs the checks."""

import shlex

from .installed import CRON_FILE, installation_line
from .plan import DeploymentPlan


def render(plan: DeploymentPlan) -> str:
    """Returns a file for ``/etc/cron.d`` that runs each check once a minute and writes its result into a file."""
    environment = "".join(f'{name}="{value}"\n' for name, value in plan.environment.items())
    place = CRON_FILE.format(plan.name)
    crontab = f"""\
# Postroom's checks, printed by `postroom deploy cron{plan.deploy_flags}`. The checks know the queues themselves.
# Its place: {place}
# To install it: … postroom deploy cron{plan.deploy_flags} | sudo awk '{{print > "{place}"}}'
# Create the folder for the results once: sudo install -d -o {plan.user} {plan.results_folder()}
# {installation_line(plan)}
SHELL=/bin/sh
{environment}"""
    for check in plan.checks():
        words = plan.postroom_command("check", check, "--cron", f"{plan.results_folder()}/{check}")
        command = shlex.join(plan.with_env_file(words))
        # An unescaped percent sign would end the line. Cron mails what the check prints to stderr.
        shell_command = f"cd {shlex.quote(plan.directory)} && {command} >/dev/null".replace("%", r"\%")
        crontab += f"* * * * * {plan.user} {shell_command}\n"
    return crontab
