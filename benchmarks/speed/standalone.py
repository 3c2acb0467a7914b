"""Takes an application out of this repository, for measurements that begin with a worker's first job.

A new worker searches its application's project for unimported jobs. For this repository, that takes seconds.
"""

import shutil

from testbed.scene import ROOT, Scene


def copy_application(here: Scene, module: str) -> None:
    """Copies a module of ``benchmarks.apps`` into the scene's folder, which the worker needs in its PYTHONPATH."""
    shutil.copy(ROOT / f"benchmarks/apps/{module}.py", here.folder)
