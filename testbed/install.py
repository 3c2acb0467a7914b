"""``python -m testbed.install EXTRA`` installs Postroom with an extra at the pinned versions and shows progress.

It runs in a new environment, so it uses only the standard library.
"""

import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator

PACKAGES_IN_A_LINE = 10

# Most modules are never imported, so they are compiled only on demand.
OPTIONS = ("--no-compile", "--disable-pip-version-check", "--progress-bar=off", "--constraint=constraints.txt")


def main(extra: str) -> int:
    started_at = time.monotonic()
    command = [sys.executable, "-u", "-m", "pip", "install", *OPTIONS, "--editable", f".[{extra}]"]
    with tempfile.TemporaryFile("w+") as warnings:
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=warnings, text=True) as pip:
            assert pip.stdout is not None
            for step in steps_in(pip.stdout):
                print(f"{time.monotonic() - started_at:5.0f} s  {step}", file=sys.stderr, flush=True)
        if pip.returncode:
            warnings.seek(0)
            sys.stderr.write(warnings.read())
    return pip.returncode


def steps_in(output: Iterable[str]) -> Iterator[str]:
    """Yields a few lines for the hundreds that pip prints."""
    package_count = download_count = 0
    for line in output:
        if package := re.match(r"Collecting ([\w.-]+)", line):
            package_count += 1
            if package_count % PACKAGES_IN_A_LINE == 1:
                yield f"looking up package {package_count}: {package[1]}"
        elif line.startswith("Downloading "):
            download_count += 1
            if download_count % PACKAGES_IN_A_LINE == 1:
                yield f"downloading package {download_count} of {package_count}"
        elif line.startswith("Installing collected packages:"):
            yield "unpacking the packages"
        elif line.startswith("Successfully installed"):
            yield "installed"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
