"""Runs Postroom's command line with an ``--until-empty`` that gives up after 2 s.

Usage: ``python -m tests.core.consumer.impatient process_queue …``
"""

import sys

from postroom.cli.main import main
from postroom.core.consumer import until_empty

if __name__ == "__main__":
    until_empty.PATIENCE = 2.0  # type: ignore[misc]
    sys.exit(main(sys.argv[1:]))
