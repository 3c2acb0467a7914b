"""Chooses the module that writes the files for a program."""

from collections.abc import Sequence
from importlib import import_module
from types import ModuleType

from msgspec import structs

from postroom.errors import DeclarationError

from .plan import narrowed, plan, through_release_link
from .restart import restart_warning


def deployment_files(
    program: str,
    app: str,
    module: ModuleType,
    *,
    user: str | None,
    name: str | None,
    pool: Sequence[str],
    ceiling: Sequence[str],
    grace: float | None,
    is_worker: bool,
    group: str | None,
    excluded: Sequence[str],
    image: str | None,
    namespace: str | None,
    separate_programs: bool,
    deploy_flags: str,
) -> tuple[str, str]:
    """Returns the files for ``program``, which is the name of a module of this package, and a warning or "".
    ``image`` and ``namespace`` are only for Kubernetes. ``Plan``, ``plan`` and ``narrowed`` explain the other
    arguments, and what is raised."""
    in_pods = program == "kubernetes"
    if in_pods:
        user = "nobody"  # A container's user may have no name, which getpass would refuse.
    whole = plan(
        app,
        module,
        user=user,
        name=name,
        pool=pool,
        ceiling=ceiling,
        grace=grace,
        with_secrets=in_pods,
        is_worker=is_worker,
    )
    whole = structs.replace(whole, separate_programs=separate_programs, deploy_flags=deploy_flags)
    selected = narrowed(whole, group, excluded)
    if in_pods:
        from . import kubernetes

        return kubernetes.text(selected, image, namespace), ""
    on_server = through_release_link(selected)
    if group is not None:  # Its files must not replace the application's other files on the same server.
        on_server = structs.replace(on_server, name=f"{on_server.name}-{group}")
    elif not (on_server.shared or on_server.dedicated or on_server.services()):
        raise DeclarationError(f"there is nothing to deploy besides {', '.join(excluded)}: exclude fewer")
    text: str = import_module(f".{program}", __package__).text(on_server)
    if program in ("supervisor", "systemd"):
        return text, restart_warning(on_server)
    return text, ""
