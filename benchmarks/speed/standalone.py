"""Takes an application out of this repository, for measurements that begin with a worker's first job.

A worker of the release 0.10, with which some benchmarks compare, reads all of its project's source at the start.
"""

import shutil

from testbed.scene import ROOT, Scene


def copy_application(here: Scene, module: str) -> None:
    """Copies a module of ``benchmarks.apps`` into the scene's folder, which the worker needs in its PYTHONPATH."""
    shutil.copy(ROOT / f"benchmarks/apps/{module}.py", here.folder)
