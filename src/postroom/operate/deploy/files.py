"""Chooses the module that writes the files for a program."""

from collections.abc import Sequence
from importlib import import_module
from types import ModuleType

from msgspec import structs

from postroom.errors import DeclarationError, SettingsError

from .env_file import read as read_env_file
from .installed import refuse_to_replace
from .plan import build_plan, narrow_plan, through_release_link
from .restart import restart_warning
from .variables import find_difference


def deployment_files(
    program: str,
    app: str,
    module: ModuleType,
    *,
    user: str | None,
    name: str | None,
    env_file: str | None,
    pool: Sequence[str],
    ceiling: Sequence[str],
    grace: float | None,
    group: str | None,
    excluded: Sequence[str],
    image: str | None,
    namespace: str | None,
    separate_programs: bool,
    deploy_flags: str,
) -> tuple[str, str]:
    """Returns the files for ``program``, which is the name of a module of this package, and a warning or "".
    ``image`` and ``namespace`` are only for Kubernetes. ``DeploymentPlan``, ``build_plan`` and ``narrow_plan``
    explain the other arguments, and what is raised. Also raises SettingsError if the files would replace those of
    another installation, or if their services would have other settings than this process."""
    is_kubernetes = program == "kubernetes"
    if program in ("kubernetes", "nagios"):
        user = "nobody"  # Their files name no user.
    plan = build_plan(
        app,
        module,
        user=user,
        name=name,
        pool=pool,
        ceiling=ceiling,
        grace=grace,
        image=image,
        env_file=env_file,
    )
    plan = structs.replace(plan, separate_programs=separate_programs, deploy_flags=deploy_flags)
    plan = narrow_plan(plan, group, excluded)
    from_file = read_env_file(env_file) if env_file else {}
    # Nagios only reads the results of cron.
    difference = None if program == "nagios" else find_difference(plan, app, from_file)
    if is_kubernetes and (difference is None or difference.variables or from_file):
        from . import kubernetes

        required = [*from_file, *(difference.variables if difference else ())]
        return kubernetes.render(plan, image, namespace, required), ""
    if difference is not None:
        raise SettingsError(difference.refusal(env_file))
    plan = through_release_link(plan)
    if group is not None:  # Its files must not replace the application's other files on the same server.
        plan = structs.replace(plan, name=f"{plan.name}-{group}", application_name=plan.name)
    elif not (plan.shared or plan.dedicated or plan.services()):
        raise DeclarationError(f"there is nothing to deploy besides {', '.join(excluded)}: exclude fewer")
    refuse_to_replace(plan, program)
    text: str = import_module(f".{program}", __package__).render(plan)
    if program in ("supervisor", "systemd"):
        return text, restart_warning(plan)
    return text, ""
