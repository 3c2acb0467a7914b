"""Does what Celery's prefork worker does when it starts and stops, and sends the same signals."""

import logging
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from celery import Celery, _state, signals
from celery.app import trace
from celery.fixups.django import DjangoFixup
from celery.utils.log import ColorFormatter
from celery.utils.nodenames import default_nodename

from postroom.base.policy.report import ConsumerMoment
from postroom.base.text.log_lines import Escaping, Lines
from postroom.base.wire.reserved_names import CELERY_PREFIX


class Lifecycle:
    """Is also the sender of the signals, in the place of Celery's worker, of which it has a few attributes."""

    pool_cls = "prefork"

    def __init__(self, app: Celery) -> None:
        self.app = app
        self.hostname = default_nodename(None)
        self.loglevel = os.environ.get("CELERY_LOG_LEVEL") or "WARNING"
        self._has_own_logging = False

    def start(self, queues: Sequence[str]) -> bool:
        """Initializes Celery's worker and logging in the process that has imported the application, and sends the
        startup signals. Returns whether any signal of ``announce`` has a receiver."""
        app = self.app
        options = {"queues": [name.removeprefix(CELERY_PREFIX) for name in queues], "loglevel": self.loglevel}
        signals.celeryd_init.send(sender=self.hostname, instance=self, conf=app.conf, options=options)
        app.loader.init_worker()
        signals.worker_init.send(sender=self)
        self._keep_connections()
        self._set_up_logging()
        trace.setup_worker_optimizations(app, self.hostname)
        signals.celeryd_after_setup.send(sender=self.hostname, instance=self, conf=app.conf)
        announced = signals.worker_ready, signals.worker_shutting_down, signals.worker_shutdown
        return any(each.receivers for each in announced)

    @contextmanager
    def process(self) -> Iterator[None]:
        """Initializes an executor as a process of Celery's pool, and sends ``worker_process_init``. Sends
        ``worker_process_shutdown`` after the block, unless that raises."""
        conf = self.app.conf
        if conf.worker_redirect_stdouts and not self._has_own_logging:
            self.app.log.redirect_stdouts(conf.worker_redirect_stdouts_level)
        _state._set_task_join_will_block(True)
        self.app.loader.init_worker_process()
        signals.worker_process_init.send(sender=None)
        yield
        signals.worker_process_shutdown.send(sender=None, pid=os.getpid(), exitcode=0)

    def announce(self, moment: ConsumerMoment) -> None:
        if moment == "ready":
            signals.worker_ready.send(sender=self)
        elif moment == "stopping":
            signals.worker_shutting_down.send(sender=self.hostname, sig="SIGTERM", how="Warm", exitcode=0)
        else:
            signals.worker_shutdown.send(sender=self)

    def _keep_connections(self) -> None:
        """Stops Celery from closing Django's connections around each task. Postroom closes those that are stale."""
        for fixup in self.app._fixups:
            if isinstance(fixup, DjangoFixup):
                signals.task_prerun.disconnect(fixup.worker_fixup.on_task_prerun)
                signals.task_postrun.disconnect(fixup.worker_fixup.on_task_postrun)
                signals.worker_process_init.disconnect(fixup.worker_fixup.on_worker_process_init)

    def _set_up_logging(self) -> None:
        """Lets Celery configure logging. Its records are escaped, and with ``--json`` they get Postroom's format."""
        ours = next((each.formatter for each in logging.root.handlers if isinstance(each.formatter, Lines)), None)
        level = int(self.loglevel) if self.loglevel.isdecimal() else self.loglevel
        self._has_own_logging = bool(self.app.log.setup(level, hostname=self.hostname))
        for handler in (*logging.root.handlers, *logging.getLogger("celery.task").handlers):
            if not isinstance(handler.formatter, ColorFormatter):
                continue
            if ours is not None and ours.style.as_json:
                handler.setFormatter(ours)
            else:
                handler.formatter.use_color = False  # its colours could not be told from those in a task's error
                handler.setFormatter(Escaping(handler.formatter))
