"""How commands and features put questions to the running consumers."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping

from postroom.base.policy.report import ConsumerReport, HeldEventReport, have_all_answered
from postroom.base.wire.states import CancelOutcome
from postroom.brokers.merged_reports import expanded
from postroom.brokers.questions import (
    ANSWER_TIMEOUT,
    Answer,
    AnswerCallback,
    CancelMode,
    CancelQuestion,
    Question,
    ReportQuestion,
    StatusQuestion,
)


class ConsumerQuestions(ABC):
    """The part of ``Broker`` that sends questions to running consumers and collects their answers."""

    knows_consumers = True
    """Whether the broker knows each consumer, also one that is stopping, and so can tell when all have answered."""

    @abstractmethod
    def ask(self, question: Question, seconds: float, take: AnswerCallback) -> None:
        """Sends a question to all consumers that may know the answer, and passes their answers to ``take``. A
        consumer may answer twice. Returns when ``take`` returns true, when all have answered (if the broker can
        tell), or after ``seconds``. Raises BrokerError."""

    def first_answer[A](self, question: Question, kind: type[A]) -> A | None:
        """Sends a question, and returns the first answer of this ``kind``, or None if none arrives within
        ``ANSWER_TIMEOUT``. Raises BrokerError."""
        answers: list[A] = []

        def take(consumer: str, answer: Answer) -> bool:
            if isinstance(answer, kind):
                answers.append(answer)
            return bool(answers)

        self.ask(question, ANSWER_TIMEOUT, take)
        return answers[0] if answers else None

    def reports(self, expected: Mapping[str, int], seconds: float, everyone: bool = False) -> list[ConsumerReport]:
        """Asks the consumers of the queues in ``expected`` for their handlers' state, and returns the reports that
        arrive within ``seconds``. Raises BrokerError.

        ``expected`` maps each queue to its number of consumers, which lacks those that are stopping. A broker that
        ``knows_consumers`` waits for these too. Another returns when the expected number has answered, or,
        with ``everyone``, waits for the whole time."""
        everyone = everyone or self.knows_consumers
        reports: dict[tuple[str, str, str], ConsumerReport] = {}

        def take(consumer: str, answer: Answer) -> bool:
            for report in expanded(answer) if isinstance(answer, list) else ():
                if report.queue in expected:
                    reports[consumer, report.consumer, report.queue] = report
            return not everyone and have_all_answered(list(reports.values()), expected)

        if expected:
            self.ask(ReportQuestion(list(expected), accepts_merged=True), seconds, take)
        return list(reports.values())

    def look_in_hand(self, queue: str, event_id: str) -> HeldEventReport | None:
        """Returns an event's progress from the consumer that holds it, or None if no consumer reports it within
        ``ANSWER_TIMEOUT``. Raises BrokerError."""
        return self.first_answer(StatusQuestion(queue, event_id), HeldEventReport)

    def cancel_in_hand(
        self, queue: str, event_id: str, how: CancelMode = CancelMode.ANY, requested_at: float | None = None
    ) -> CancelOutcome:
        """Asks the consumer that holds an event to cancel it. The outcome is ``UNCONFIRMED`` if no consumer reports
        the event within ``ANSWER_TIMEOUT``. Raises BrokerError."""
        is_cancelled = self.first_answer(CancelQuestion(queue, event_id, how, requested_at), bool)
        if is_cancelled is None:
            return CancelOutcome.UNCONFIRMED
        return CancelOutcome.CANCELLED if is_cancelled else CancelOutcome.TOO_LATE

    def _cancel_held(self, queue: str, event_id: str, running: bool, delete: Callable[[], object]) -> CancelOutcome:
        """Cancels an event that a consumer holds. Stops a started event only with ``running``.

        Calls ``delete`` to remove an unstarted event from the broker. The consumer answers before its acknowledgement
        is stored, so the event would otherwise run if the consumer were lost."""
        outcome = self.cancel_in_hand(queue, event_id, CancelMode.UNSTARTED)
        if outcome is CancelOutcome.CANCELLED:
            delete()
        elif outcome is CancelOutcome.TOO_LATE and running:
            # A running event stays in the broker, where it holds its key and its limit.
            return self.cancel_in_hand(queue, event_id, CancelMode.ANY)
        return outcome

    def _cancel_superseded(self, queue: str, event_id: str, published: float) -> None:
        """Has the consumers drop the unstarted events with this id that were published until the time given."""
        question = CancelQuestion(queue, event_id, CancelMode.UNSTARTED, published)
        self.ask(question, ANSWER_TIMEOUT, lambda consumer, answer: False)

    def _discard_held_items(self, queue: str, prefix: str) -> None:
        """Asks all consumers to discard a step's unstarted items, and waits until they have answered."""
        self.ask(CancelQuestion(queue, prefix, CancelMode.ITEMS), ANSWER_TIMEOUT, lambda consumer, answer: False)
