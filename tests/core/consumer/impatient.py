"""``python -m tests.core.consumer.impatient process_queue …``: its ``--until-empty`` gives up after 2 s."""

import sys

from postroom.cli.main import main
from postroom.core.consumer import until_empty

if __name__ == "__main__":
    until_empty.PATIENCE = 2.0  # type: ignore[misc]
    sys.exit(main(sys.argv[1:]))
