"""What Postroom adds to the tests of an application."""

from functools import partial

from benchmarks.speed.features.project import write_project
from benchmarks.speed.features.trial import Row, Trial, cpu_timer, in_test, warmed
from postroom.testing import PostroomMixin


def drain(trial: Trial) -> None:
    """An enqueue and ``drain()`` in a Django test: in a project with 30 apps, to one with a single app."""

    def run_test(variables: dict[str, str]) -> float:
        trial.python("-m", "django", "test", "benchmarks.apps.features.timed_drain", **variables)
        return float(trial.here.effects()[-1])

    large, small = (partial(run_test, write_project(trial.here, apps=apps)) for apps in (30, 1))
    trial.compare(large, small, goal=1.5, most=3, seconds=8)


def eager(trial: Trial) -> None:
    """An eager enqueue in a test, to a call with Celery's ``task_always_eager``."""
    from celery import Celery

    from benchmarks.apps.features.orders import remind

    celery_app = Celery(broker="memory://", task_always_eager=True)

    @celery_app.task
    def celery_remind() -> None:
        pass

    def enqueue_eagerly(test: PostroomMixin) -> float:
        test.eager = True
        return warmed(cpu_timer(remind.enqueue, calls=100))()

    trial.compare(partial(in_test, enqueue_eagerly), warmed(cpu_timer(celery_remind.delay, calls=100)), goal=3)


ROWS = {"drain": Row(drain), "eager": Row(eager)}
