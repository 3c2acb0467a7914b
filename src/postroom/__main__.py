"""The command ``postroom``, which is the same as ``python -m postroom``.

Django's commands build on ``cli``, so ``cli`` gets the dashboard's server from here instead of importing it."""

import sys
from types import ModuleType

from postroom.cli import main as cli
lazy from postroom.mount import standalone


def main() -> int:
    return cli.main(load_dashboard=_load_dashboard)


def _load_dashboard() -> ModuleType:
    return standalone


if __name__ == "__main__":
    sys.exit(main())
