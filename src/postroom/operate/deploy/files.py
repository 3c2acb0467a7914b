"""Chooses the module that writes the files for a program."""

from collections.abc import Sequence
from importlib import import_module

from msgspec import structs

from postroom.errors import DeclarationError

from .plan import narrowed, plan


def deployment_files(
    program: str,
    app: str,
    *,
    user: str | None,
    name: str | None,
    pool: Sequence[str],
    grace: float | None,
    is_worker: bool,
    group: str | None,
    excluded: Sequence[str],
    image: str | None,
    namespace: str | None,
) -> str:
    """Returns the files for ``program``, which is the name of a module of this package. ``image`` and ``namespace``
    are only for Kubernetes. ``plan`` and ``narrowed`` explain the other arguments, and what is raised."""
    if program == "kubernetes":
        from . import kubernetes

        # A container's user may have no name, which getpass would refuse.
        in_pods = plan(app, "nobody", name, pool, grace, with_secrets=True, is_worker=is_worker)
        return kubernetes.text(narrowed(in_pods, group, excluded), image, namespace)
    on_server = narrowed(plan(app, user, name, pool, grace, is_worker=is_worker), group, excluded)
    if group is not None:  # Its files must not replace the application's other files on the same server.
        on_server = structs.replace(on_server, name=f"{on_server.name}-{group}")
    elif not (on_server.shared or on_server.dedicated or on_server.services()):
        raise DeclarationError(f"there is nothing to deploy besides {', '.join(excluded)}: exclude fewer")
    text: str = import_module(f".{program}", __package__).text(on_server)
    return text
