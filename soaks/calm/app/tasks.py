"""The job as a task of Django or of Celery."""

from . import PLAN, begin, finish

if PLAN.api == "django":
    from django.tasks import task

    @task
    def work(number: int, tenant: int, seconds: float) -> None:
        begin(number)
        finish(number, seconds)

elif PLAN.api == "celery":
    from celery import Celery

    app = Celery("calm", broker="postroom://")
    pool = "prefork" if PLAN.slots <= 2 else "threads"  # More processes would cost too much CPU time.
    app.conf.update(task_time_limit=300, worker_pool=pool, worker_concurrency=PLAN.slots)

    @app.task
    def work(number: int, tenant: int, seconds: float) -> None:
        begin(number)
        finish(number, seconds)
