"""Creates an environment with versions that users may install, instead of those in ``constraints.txt``.

    python -m testbed.environment newest FOLDER    # the newest Python on this machine, and the newest packages
    python -m testbed.environment lowest FOLDER    # the oldest supported Python, and the lowest declared versions
    python -m testbed.environment python           # only prints the path of the newest Python
    python -m testbed.environment pins             # only checks constraints.txt against the oldest supported Python

Both environments have the extra ``test``, whose own packages are as new as the others allow.
"""

import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]

PROBE = "import ensurepip, sys, venv; assert sys.version_info.releaselevel == 'final'; print(*sys.version_info[:3])"


def create(kind: str, folder: Path) -> None:
    interpreters = pythons(PROJECT["requires-python"])
    version = {"newest": max, "lowest": min}[kind](interpreters)
    print(f"installing the {kind} versions for Python {'.'.join(map(str, version))} into {folder}", flush=True)
    subprocess.run([interpreters[version], "-m", "venv", "--clear", "--without-pip", folder], check=True)
    constraints = folder / "constraints.txt"
    constraints.write_text("\n".join(lowest_versions(PROJECT) if kind == "lowest" else []))
    pip = [sys.executable, "-m", "pip", "--python", folder / "bin/python", "--disable-pip-version-check"]
    # Most modules are never imported, and compiling them all would take longer than the rest.
    options = ["-qq", "--no-compile", "--constraint", constraints]
    subprocess.run([*pip, "install", *options, "--editable", f"{ROOT}[test]"], check=True)


def check_pins() -> None:
    """Resolves the pinned extra ``dev`` for the oldest supported release, such as 3.11.0, and installs nothing.

    pip compares ``--python-version`` with what each package requires, but evaluates markers for the Python that runs
    it. So that Python must have the same minor version.
    """
    oldest = PROJECT["requires-python"].removeprefix(">=")
    version, python = min(pythons(PROJECT["requires-python"]).items())
    if version[:2] != tuple(map(int, oldest.split(".")[:2])):
        sys.exit(f"The pins cannot be checked without Python {oldest}. Install it, with its venv module.")
    pip = [sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check"]
    options = ["--dry-run", "--python-version", oldest, "--only-binary", ":all:"]
    with tempfile.TemporaryDirectory() as target:
        requirements = ["--target", target, "--constraint", ROOT / "constraints.txt", f"{ROOT}[dev]"]
        result = subprocess.run(
            [*pip, "install", *options, *requirements], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
    if result.returncode != 0:
        sys.exit(f"{result.stdout[-2000:]}\nNot every Python {oldest} can install constraints.txt. Lower a pin.")


def pythons(supported: str) -> dict[tuple[int, ...], Path]:
    """Returns the supported Pythons in PATH and in pyenv by version. Each is tried, because a shim of pyenv exists
    even if its version is not selected, and Debian's Python may lack its venv module."""
    oldest = tuple(map(int, supported.removeprefix(">=").split(".")))
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    interpreters: dict[tuple[int, ...], Path] = {}
    for folder in [*map(Path, os.get_exec_path()), *sorted(pyenv.glob("versions/*/bin"))]:
        for program in sorted(folder.glob("python3.*")):
            if program.suffix[1:].isdigit() and (3, int(program.suffix[1:])) >= oldest:
                probe = subprocess.run([program, "-c", PROBE], capture_output=True, text=True)
                if probe.returncode == 0:
                    interpreters.setdefault(tuple(map(int, probe.stdout.split())), program)
    return interpreters


def lowest_versions(project: dict[str, Any]) -> list[str]:
    """Returns a constraint for each lower bound among the dependencies and extras."""
    requirements = [
        *project["dependencies"],
        *(requirement for extra in project["optional-dependencies"].values() for requirement in extra),
    ]
    bounds = [re.match(r"([\w.-]+)(?:\[.*?\])?[^;]*>= *([\w.]+)", requirement) for requirement in requirements]
    return sorted({f"{bound[1]}=={bound[2]}" for bound in bounds if bound})


if __name__ == "__main__":
    if sys.argv[1] == "python":
        print(max(pythons(PROJECT["requires-python"]).items())[1])
    elif sys.argv[1] == "pins":
        check_pins()
    else:
        create(sys.argv[1], Path(sys.argv[2]))
