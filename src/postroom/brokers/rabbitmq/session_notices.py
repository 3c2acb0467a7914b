"""Handles what commands and other workers tell or ask a session."""

import asyncio
import time

import msgspec

from postroom.base.wire.reply import Reply
from postroom.base.wire.reserved_names import ALL_QUEUES
from postroom.brokers.questions import CancelMode, CancelQuestion, ReportQuestion
from postroom.brokers.session import Listener

from . import absences, census, notices, offers, transfers
from .cancelled_events import CancelledEvent, CancelledEvents
from .session_link import SessionLink
from .shards import Shard
from .subscriptions import Subscriptions

_Message = census.Question | offers.Offer | transfers.RoomQuestion | transfers.Transfer
_decode = msgspec.json.Decoder(_Message).decode


class SessionNotices:
    """Has the callbacks for ``notices.listen``."""

    def __init__(
        self, link: SessionLink, listener: Listener, subscriptions: Subscriptions, cancelled: CancelledEvents
    ) -> None:
        self._link = link
        self._listener = listener
        self._subscriptions = subscriptions
        self._cancelled = cancelled

    def on_notice(self, notice: notices.Notice, address: str) -> None:
        """Handles a notice about one of this session's queues: checks again whether the queue is paused, or passes a
        question to the listener and sends the answer to ``address``. Remembers an event that is cancelled in
        advance."""
        if isinstance(notice, str):
            self._link.absences.forget(absences.owner(notice))
            if notice in self._subscriptions.queues:
                self._subscriptions.realign(self._subscriptions.by_name[notice], fresh=True)
            elif notice == ALL_QUEUES:
                for queue in self._subscriptions.queues.values():
                    self._subscriptions.realign(queue.main, fresh=True)
            return
        queues = notice.queues if isinstance(notice, ReportQuestion) else [notice.queue]
        if queues and self._subscriptions.by_name.keys().isdisjoint(queues):
            return
        if isinstance(notice, CancelQuestion) and notice.how == notices.WHEN_IT_ARRIVES:
            self._cancelled.add(CancelledEvent(notice.queue, notice.event), notice.requested_at or time.time())
            notice = msgspec.structs.replace(notice, how=CancelMode.UNSTARTED)  # it may have arrived by now
        answer = self._listener.on_question(notice)
        if address:
            reply = Reply({}, msgspec.json.encode(answer))
            self._link.background.start(self._link.republisher.reply(address, "", reply, "a question to workers"))

    def on_absences(self, body: bytes, address: str) -> None:
        try:
            message = _decode(body)
        except msgspec.MsgspecError:  # It is for ``absences``, or from a later release.
            answer = self._link.absences.receive(body)
        else:
            answer = self._answer(message)
        if answer is not None and address:
            self._link.background.start(self._link.republisher.reply(address, "", Reply({}, answer), "a lookup"))

    def _answer(self, message: _Message) -> bytes | None:
        if isinstance(message, census.Question):
            return self._count_consumers(message)
        if isinstance(message, offers.Offer):
            return self._on_offer(message)
        queue = self._subscriptions.queues.get(message.queue)
        if queue is None or queue.share is None or not queue.share.joined:
            return None
        if isinstance(message, transfers.RoomQuestion):
            slots = self._listener.count_free_slots(message.queue) if queue.main.should_consume else 0
            return msgspec.json.encode(transfers.Room(queue.share.id, slots))
        is_accepted = message.share_id == queue.share.id and queue.share.accept_transfer(message.shards)
        return b"{}" if is_accepted else None

    def _on_offer(self, offer: offers.Offer) -> bytes | None:
        """Handles the offer if it is of one of this session's shards, and returns any confirmation."""
        shard = self._subscriptions.by_name.get(offer.shard)
        if not isinstance(shard, Shard):
            return None
        share = self._subscriptions.queues[shard.events_of].share
        assert share is not None
        return b"{}" if share.receive(shard, offer) else None

    def _count_consumers(self, question: census.Question) -> bytes:
        """Returns this session's part of the consumers of those of the queues on which it has had any recently."""
        now = asyncio.get_running_loop().time()
        answer = {}
        for queue in self._subscriptions.by_name.keys() & question.queues:
            subscription = self._subscriptions.by_name[queue]
            recent_count = subscription.windows.main.count_consumers(now - question.seconds)
            if recent_count:
                answer[queue] = census.Share(recent_count, is_present=subscription.is_present)
        return msgspec.json.encode(answer)
