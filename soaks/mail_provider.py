"""Two workers without options send newsletters through a provider's limits. Each stage has a newsletter and a single
mail, and ends when they have arrived:

- ``limit``: the server refuses a fourth connection, as Postfix does.
- ``reload``: both workers are reloaded.
- ``limit_after_data``: the server refuses a fourth mail at once, as Microsoft 365 does.
- ``quota``: the quota is used up, a worker is killed while the mail waits, and then the quota is lifted.
- ``password``: the server's password changes. A minute later, the settings are corrected and the workers reloaded.
- ``kills``: a worker, the other's executors, and then both workers are killed.

Held if no mail is lost or reported as refused, and only a kill doubles one. The limits must cause no failed attempt.
The quota and the password must be tried only a few times, and the list of problems must quote the server.
"""

import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing

from postroom.base.settings import HistoryOptions
from postroom.core.history.store import HistoryStore
from testbed.rabbit import kill_group
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, kill, scene, serving_executors_of, until
from testbed.smtp import MailServer, Received
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT

APP = "soaks.apps.newsletter"
QUEUES = ("email", "email_bulk")
WORKERS = 2
SECONDS_PER_MAIL = 0.25
CONNECTION_LIMIT = 3

READERS, SHORT_READERS = 150, 30

QUOTA_SECONDS, PASSWORD_SECONDS = 20.0, 60.0
"""How long these faults last. In the short form, they last only until the list of problems shows them."""

STAGE_TIMEOUT = 180.0
"""Seconds that a stage's mail may take to arrive after its fault has ended."""

KILL_WINDOW = 2.0
"""A kill explains a second copy if the one before it has arrived within so many seconds of the kill."""

TRIES_A_MINUTE = 12
"""For both queues of both workers: the first refusal, and two probes."""

LIMITED_TO_IDEAL = 1.5
SINGLE_MAIL_SECONDS = 2.0


class Stuck(Exception):
    """The soak cannot go on."""


def run(broker: str, short: bool = False) -> Result:
    """About four minutes. The short form has smaller newsletters and shorter faults, and judges no times."""
    result = Result(f"mail-provider on {broker}")
    with scene(broker) as here, MailServer(seconds_per_mail=SECONDS_PER_MAIL, password="first") as server:
        site = Site(here, server)
        stages = Stages(site, server, result, short=short)
        finished = False
        try:
            site.start()
            stages.play()
            finished = True
        except Stuck as error:
            progress(str(error))
        result.at_least("finished", int(finished), 1)
        result.at_most("bad_exits", sum(status != 0 for status in site.stop()), 0)
        _check_mails(here, site, server.received, result)
        _check_attempts(here, stages.limited_periods, result)
        for miss in result.describe_misses():
            progress(miss)
        if not result.held:
            progress(here.log()[-6000:])
    return result


class Site:
    """The application and its workers. ``recipients`` and ``kills`` have the time of each enqueue and kill."""

    def __init__(self, here: Scene, server: MailServer) -> None:
        self._here = here
        self._environment = {"DJANGO_SETTINGS_MODULE": f"{APP}.settings", "MAIL_PORT": str(server.port)}
        self.set_password(server.password)
        self._sender = here.talk_to("-m", APP, **self._environment)
        self._workers: list[subprocess.Popen[bytes]] = []
        self.recipients: dict[str, float] = {}
        self.kills: list[float] = []

    def set_password(self, password: str) -> None:
        (self._here.folder / "password").write_text(password)

    def start(self) -> None:
        self._manage("migrate").check_returncode()
        self._start_missing_workers()

    def send(self, *recipients: str) -> None:
        self.recipients |= dict.fromkeys(recipients, time.time())
        print(*recipients, file=self._sender.stdin, flush=True)
        if not self._sender.stdout.readline():
            raise Stuck("the application cannot enqueue its mail")

    def reload(self, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Calls ``meanwhile`` again and again, until both workers have loaded the new code."""
        expected = self._here.log().count("loaded the new code") + WORKERS
        for worker in self._workers:
            worker.send_signal(signal.SIGHUP)

        def is_reloaded() -> bool:
            meanwhile()
            return self._here.log().count("loaded the new code") >= expected

        if not until(is_reloaded, STARTUP_TIMEOUT, pause=0.1):
            raise Stuck("a worker does not finish its reload")

    def kill_workers(self, count: int) -> None:
        """Kills the oldest workers with their executors, and starts new ones."""
        self.kills.append(time.time())
        for _ in range(count):
            kill_group(self._workers.pop(0))
        self._start_missing_workers()

    def kill_executors(self) -> None:
        """Kills the executors of the oldest worker."""
        self.kills.append(time.time())
        for pid in serving_executors_of(self._workers[0].pid):
            kill(pid)

    def problems(self) -> str:
        return self._manage("postroom", "check").stdout

    def is_drained(self) -> bool:
        with closing(self._here.broker()) as broker:
            return not any(each.ready or each.in_hand or each.delayed for each in map(broker.figures, QUEUES))

    def stop(self) -> list[int]:
        return self._here.stop(self._workers)

    def _start_missing_workers(self) -> None:
        expected = self._here.log().count(": consuming ") + WORKERS - len(self._workers)
        while len(self._workers) < WORKERS:
            self._workers.append(self._here.start("-m", "django", "postroom", "worker", **self._environment))
        if not until(lambda: self._here.log().count(": consuming ") >= expected, STARTUP_TIMEOUT, pause=0.2):
            raise Stuck("a worker does not start")

    def _manage(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "django", *words]
        environment = self._here.environment(**self._environment)
        return subprocess.run(
            command,
            cwd=ROOT,
            env=environment,
            stdout=subprocess.PIPE,
            text=True,
            timeout=STARTUP_TIMEOUT,
            check=False,
        )


class Stages:
    """``limited_periods`` has the beginning and the end of each stage with a limit on connections."""

    def __init__(self, site: Site, server: MailServer, result: Result, *, short: bool) -> None:
        self._site = site
        self._server = server
        self._result = result
        self._short = short
        self._readers = SHORT_READERS if short else READERS
        self.limited_periods: dict[str, tuple[float, float]] = {}

    def play(self) -> None:
        self._limit("limit", after_data=False)  # This comes first, because no connection is open yet.
        self._reload()
        self._limit("limit_after_data", after_data=True)
        self._quota()
        self._password()
        self._kills()
        if not until(self._site.is_drained, STAGE_TIMEOUT, pause=1):
            raise Stuck("all mail has arrived, but some is still in the queues")

    def _limit(self, stage: str, *, after_data: bool) -> None:
        self._server.limit_after_data = after_data
        self._server.connection_limit = CONNECTION_LIMIT
        began = time.time()
        self._send_newsletter(stage, self._readers)
        self._wait_for_more_mail(self._readers // 5)
        single = self._send_single_mail(stage)
        self._wait_for_all_mail(stage)
        ended = time.time()
        self._server.connection_limit = None
        self.limited_periods[stage] = began, ended

        self._result.at_least(f"{stage}_refusals", sum(at >= began for at in self._server.refused_for_limit), 1)
        if not self._short:
            ideal = self._readers * SECONDS_PER_MAIL / CONNECTION_LIMIT
            self._result.at_most(f"{stage}_seconds_to_ideal", (ended - began) / ideal, LIMITED_TO_IDEAL)
            arrived = next(mail.at for mail in self._server.received if mail.recipients == [single])
            waited = arrived - self._site.recipients[single]
            self._result.aim_at_most(f"{stage}_single_mail_seconds", waited, SINGLE_MAIL_SECONDS)

    def _reload(self) -> None:
        def keep_a_backlog() -> None:
            if len(self._site.recipients) - len(self._server.received) < self._readers:
                self._send_newsletter("reload", self._readers)

        keep_a_backlog()
        self._wait_for_more_mail(self._readers // 3)
        self._site.reload(meanwhile=keep_a_backlog)
        self._send_single_mail("reload")
        self._wait_for_all_mail("reload")

    def _quota(self) -> None:
        refusals = self._server.refused_for_quota
        self._server.quota = len(self._server.received) + self._readers // 3
        self._send_newsletter("quota", self._readers)
        self._endure("quota", refusals, "Daily user sending limit exceeded", QUOTA_SECONDS)
        # Mails that are under way when the quota ends cannot be called back.
        probes = [at for at in refusals if at > refusals[0] + 4 * SECONDS_PER_MAIL]
        self._result.note(quota_refusals=len(refusals))
        if not self._short:
            self._result.at_most("quota_probes", len(probes), TRIES_A_MINUTE)
        self._site.kill_workers(1)
        self._server.quota = None
        self._wait_for_all_mail("quota")

    def _password(self) -> None:
        refusals = self._server.refused_logins
        self._send_newsletter("password", 2 * self._readers)
        self._wait_for_more_mail(self._readers // 3)
        self._server.password = "second"
        self._endure("password", refusals, "Username and Password not accepted", PASSWORD_SECONDS)
        self._site.set_password("second")
        self._site.reload()
        self._wait_for_all_mail("password")
        self._result.note(refused_logins_at=[round(at - refusals[0], 1) for at in refusals[:100]])
        # A worker may be opening several connections when the password changes. They count as its first refusal.
        probes = [at for at in refusals if at > refusals[0] + 2 * SECONDS_PER_MAIL]
        tries = [*refusals[:2], *probes]
        worst_minute = max(sum(start <= at < start + 60 for at in tries) for start in tries)
        self._result.at_most("refused_logins_a_minute", worst_minute, TRIES_A_MINUTE)

    def _endure(self, stage: str, refusals: list[float], words: str, seconds: float) -> None:
        """Lets a failure of the account last for ``seconds``, and looks for the server's words among the problems."""
        if not until(lambda: bool(refusals), TIMEOUT):
            raise Stuck(f"{stage}: the server has refused nothing")
        self._send_single_mail(stage)
        is_listed = until(lambda: words in self._site.problems(), TIMEOUT, pause=2)
        self._result.at_least(f"{stage}_is_a_problem", int(is_listed), 1)
        if not is_listed:
            progress(f"{stage}: the list of problems lacks the server's words:\n{self._site.problems()}")
        if not self._short:
            time.sleep(max(0, refusals[0] + seconds - time.time()))

    def _kills(self) -> None:
        strikes: dict[str, Callable[[], None]] = {
            "kill_of_a_worker": lambda: self._site.kill_workers(1),
            "kill_of_executors": self._site.kill_executors,
            "kill_of_both_workers": lambda: self._site.kill_workers(WORKERS),
        }
        for stage, strike in strikes.items():
            self._send_newsletter(stage, self._readers)
            self._wait_for_more_mail(self._readers // 3)
            self._send_single_mail(stage)
            strike()
            self._wait_for_all_mail(stage)

    def _send_newsletter(self, stage: str, readers: int) -> None:
        first = len(self._site.recipients)
        self._site.send(*(f"{stage}-{first + number}@example.com" for number in range(readers)))

    def _send_single_mail(self, stage: str) -> str:
        recipient = f"{stage}-single@example.com"
        self._site.send(recipient)
        return recipient

    def _wait_for_more_mail(self, count: int) -> None:
        expected = len(self._server.received) + count
        if not until(lambda: len(self._server.received) >= expected, STAGE_TIMEOUT, pause=0.01):
            raise Stuck("the workers do not send")

    def _wait_for_all_mail(self, stage: str) -> None:
        def missing() -> set[str]:
            return self._site.recipients.keys() - {mail.recipients[0] for mail in self._server.received}

        began = time.monotonic()
        if not until(lambda: not missing(), STAGE_TIMEOUT, pause=0.2):
            examples = ", ".join(sorted(missing())[:3])
            raise Stuck(f"{stage}: {len(missing())} mails do not arrive, such as {examples}\n{self._site.problems()}")
        progress(f"{stage}: all mail has arrived")
        self._result.note(**{f"{stage}_seconds_to_finish": round(time.monotonic() - began, 1)})


def _check_mails(here: Scene, site: Site, received: list[Received], result: Result) -> None:
    copies = defaultdict(list)
    for mail in received:
        copies[mail.recipients[0]].append(mail)
    repeated = [mail for mails in copies.values() for mail in mails[:-1]]
    unexplained = [mail for mail in repeated if not any(abs(mail.at - at) <= KILL_WINDOW for at in site.kills)]
    if unexplained:
        progress(f"doubled without a kill: {', '.join(mail.recipients[0] for mail in unexplained[:20])}")
    with closing(here.broker()) as broker:
        dead_letters = sum(broker.figures(queue).dead for queue in QUEUES)

    result.note(mails=len(site.recipients), doubled=len(repeated))
    result.at_most("lost", len(site.recipients.keys() - copies.keys()), 0)
    result.at_most("doubled_without_a_kill", len(unexplained), 0)
    second_ids = sum(
        mail.header("Message-ID") != copies[mail.recipients[0]][-1].header("Message-ID") for mail in repeated
    )
    result.at_most("second_message_ids", second_ids, 0)
    result.at_most("dead_letters", dead_letters, 0)
    result.at_most("reported_as_refused", len(here.effects("refused")), 0)
    result.at_most("not_reported_as_sent", len(copies.keys() - set(here.effects("sent"))), 0)


def _check_attempts(here: Scene, periods: dict[str, tuple[float, float]], result: Result) -> None:
    """Reads the attempts under each limit from the history. The successes show that it has recorded that time."""
    with closing(here.broker()) as broker:
        history = HistoryStore(broker, HistoryOptions())
        for stage, (began, ended) in periods.items():
            attempts = history.find(queues=QUEUES, since=began, until=ended, limit=100_000)
            outcomes = Counter(attempt.outcome for attempt in attempts)
            result.note(**{f"{stage}_attempts": outcomes})
            result.at_least(f"{stage}_recorded_successes", outcomes["consumed"], 1)
            result.at_most(f"{stage}_failed_attempts", outcomes["failed"] + outcomes["buried"], 0)
