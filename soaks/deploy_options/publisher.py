"""A web process, which stays on its release. It enqueues the calls of each line of its input, and answers a line."""

import sys

import django
import msgspec

from soaks.deploy_options.plan import Call, Kind

DELAY = 6.0


def main() -> None:
    django.setup()
    from soaks.deploy_options.jobs import ENQUEUE

    for line in sys.stdin:
        for call in msgspec.json.decode(line, type=list[Call]):
            ENQUEUE[call.job](call, DELAY if call.kind is Kind.DELAYED else 0)
        print("enqueued", flush=True)


if __name__ == "__main__":
    main()
