"""Chooses the module that writes the files for a program."""

from collections.abc import Sequence
from importlib import import_module

from .plan import plan


def deployment_files(
    program: str,
    app: str,
    *,
    user: str | None,
    name: str | None,
    pool: Sequence[str],
    grace: float | None,
    is_worker: bool,
    image: str | None,
    namespace: str | None,
) -> str:
    """Returns the files for ``program``, which is the name of a module of this package. ``image`` and ``namespace``
    are only for Kubernetes. ``plan`` explains the other arguments, and what is raised."""
    if program == "kubernetes":
        from . import kubernetes

        # A container's user may have no name, which getpass would refuse.
        in_pods = plan(app, "nobody", name, pool, grace, with_secrets=True, is_worker=is_worker)
        return kubernetes.text(in_pods, image, namespace)
    on_server = plan(app, user, name, pool, grace, is_worker=is_worker)
    text: str = import_module(f".{program}", __package__).text(on_server)
    return text
