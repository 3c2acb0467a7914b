"""Writes a Django project of ordinary size. Each app has a ``jobs.py`` of over 200 lines, with three jobs."""

from testbed.scene import Scene

FUNCTION = """
def total_{number}(order, discount=0):
    amounts = [line["price"] * line["quantity"] for line in order["lines"] if line.get("quantity")]
    if not amounts:
        raise ValueError(f"order {{order['id']}} is empty")
    total = sum(amounts) - discount
    order.update(total=max(total, 0), is_free=total <= 0)
    return order

"""
JOB = """
@job
def {name}(order: int) -> None:
    pass

"""


def write_project(here: Scene, *, apps: int) -> dict[str, str]:
    """Writes the apps ``shop0``, ``shop1`` and so on, and returns the variables with which Django finds them."""
    project = here.folder / f"project-{apps}"
    functions = "".join(FUNCTION.format(number=number) for number in range(25))
    for app in range(apps):
        package = project / f"shop{app}"
        package.mkdir(parents=True)
        (package / "__init__.py").touch()
        jobs = "".join(JOB.format(name=f"{verb}_{app}") for verb in ("pack", "ship", "bill"))
        (package / "jobs.py").write_text(f"from postroom import job\n\n{functions}{jobs}")
    return {
        "APPS": str(apps),
        "DJANGO_SETTINGS_MODULE": "benchmarks.apps.features.settings",
        "PYTHONPATH": f"{here.environment()['PYTHONPATH']}:{project}",
    }
