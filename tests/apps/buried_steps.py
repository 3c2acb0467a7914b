"""A flow whose steps are buried, and an ``on_buried`` that is slow."""

import time
from contextlib import AbstractContextManager, nullcontext

from postroom import DeadLetter, Queue, Run, assign_queue, flow, on_buried
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.runtime import current

from .acts import folder, note

mails: Queue[int] = Queue("mails", int, max_attempts=1)
ordered: Queue[int] = Queue("ordered", int, max_attempts=1, order_by=lambda customer: str(customer % 2))


def mail(customer: int) -> None:
    note("mail", n=customer)
    if customer >= 0:
        raise ConnectionError("the mail server is away")


assign_queue(mails)(mail)
assign_queue(ordered)(mail)


@flow("campaigns")
def campaign(run: Run, payload: tuple[str, int]) -> None:
    queue, count = payload
    failures = run.each(mails if queue == "mails" else ordered, range(count), return_exceptions=True)
    note("end", n=len(failures))


@on_buried
def tell_the_chat(letter: DeadLetter) -> None:
    time.sleep(3)


class Trouble(Extension):
    """Makes the hooks fail or hang while a file of that name exists, as the application's database may."""

    def around_burial(self) -> AbstractContextManager[object]:
        if (folder() / "fails").exists():
            raise ConnectionError("the database is away")
        if (folder() / "hangs").exists():
            time.sleep(3600)
        return nullcontext()

    def declare(self, queue: str) -> None:
        if (folder() / "cannot start").exists():
            raise ImportError("the deploy is broken")


current().extensions.install(Trouble())
