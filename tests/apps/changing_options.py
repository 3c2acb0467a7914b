"""A queue whose options are in the stage's file ``options.json``, so that a reload can change them."""

import json

from postroom import Queue, assign_queue

from .acts import Act, act, folder

changing = Queue("changing", Act, **json.loads((folder() / "options.json").read_text()))


@assign_queue(changing)
def run(event: Act) -> None:
    act(event)
