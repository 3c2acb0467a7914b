"""Jobs that leave a flag on their thread if they are interrupted, as loguru can."""

import os
import threading

from postroom import AsyncRun, Queue, Worker, assign_queue, flow, job

from .acts import Act, act, note

if os.environ.get("WITH_DJANGO"):
    import django
    from django.conf import settings

    settings.configure(INSTALLED_APPS=["postroom.django"], SECRET_KEY="x" * 50)
    django.setup()

    import postroom.django.project  # noqa: F401

# All simulated threads and processes would share a threading.local.
busy_threads: set[tuple[int, threading.Thread]] = set()


def act_with_flag(do: str = "ok", n: int | str | None = None) -> None:
    thread = (os.getpid(), threading.current_thread())
    if thread in busy_threads:
        note("inherited", n=n)
    busy_threads.add(thread)
    act({"do": do, "n": n})
    busy_threads.discard(thread)


def declare(name: str, **options: object) -> None:
    @job(name, max_attempts=1, **options)
    def run(do: str = "ok", n: int | str | None = None) -> None:
        act_with_flag(do, n)


declare("plain")
declare("other")
declare("unsafe", thread_safe=False)


@assign_queue(Queue("bound", Act, max_attempts=1), concurrency=1)
class BoundToThread(Worker):
    def start(self) -> None:
        self.thread = threading.current_thread()

    def consume(self, event: Act) -> None:
        assert self.thread is threading.current_thread()
        act_with_flag(**event)


@flow("in_step", timeout=0.5, max_attempts=1)
async def in_step(run: AsyncRun, do: str) -> None:
    await run.step(act_with_flag, do)
    note("interrupted threads", n=[thread.is_alive() for _, thread in busy_threads])
