"""Chooses the module that writes the files for a program."""

from importlib import import_module
from typing import Final

from msgspec import structs

from postroom.base.system.release_folder import describe_file_in_release
from postroom.core.runtime.runtime import broker
from postroom.errors import DeclarationError, SettingsError

from .env_file import EnvFile
from .env_file_check import refuse_ambiguous_lines
from .installed import refuse_to_replace
from .plan import DeploymentPlan, through_release_link
from .restart import restart_warning
from .variables import find_difference
lazy from . import kubernetes

READ_BY_SYSTEMD: Final = ("systemd", "prometheus")
"""The outputs that pass ``--env-file`` to systemd."""


def deployment_files(
    program: str, app: str, plan: DeploymentPlan, *, env_file: str | None, image: str | None, namespace: str | None
) -> tuple[str, str]:
    """Returns the files for ``program``, which is the name of a module of this package, and a warning or "".
    ``image`` and ``namespace`` are only for Kubernetes. Raises SettingsError if the files would replace those of
    another installation, if their services would have other settings than this process, or if the next release would
    leave the jobs behind."""
    if program != "kubernetes" and (description := describe_file_in_release(broker().file)):
        raise SettingsError(f"the broker's file must be outside the release folders. {description}")
    file = EnvFile(env_file) if env_file else None
    from_file = {}
    if file is not None:
        refuse_ambiguous_lines(file, is_for_systemd=program in READ_BY_SYSTEMD)
        from_file = file.variables
    # Nagios only reads the results of cron.
    difference = None if program == "nagios" else find_difference(plan, app, from_file)
    if program == "kubernetes" and (difference is None or difference.variables or from_file):
        required = [*from_file, *(difference.variables if difference else ())]
        return kubernetes.render(plan, image, namespace, required), ""
    if difference is not None:
        raise SettingsError(difference.refusal(file))
    plan = through_release_link(plan)
    if plan.group is not None:  # Its files must not replace the application's other files on the same server.
        plan = structs.replace(plan, name=f"{plan.name}-{plan.group}", application_name=plan.name)
    elif not (plan.shared or plan.dedicated or plan.services()):
        raise DeclarationError(f"there is nothing to deploy besides {', '.join(plan.excluded)}: exclude fewer")
    refuse_to_replace(plan, program)
    text: str = import_module(f".{program}", __package__).render(plan)
    if program in ("supervisor", "systemd"):
        return text, restart_warning(plan)
    return text, ""
