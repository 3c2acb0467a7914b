"""Names an action on jobs by what it does to them: a dead letter is *requeued*, and a delayed job *runs now*."""

from collections.abc import Collection
from typing import Final

from msgspec import Struct

from postroom.base.wire.states import EventState
from postroom.operate.events.actions import SEARCH_ACTIONS


class ActionWords(Struct, frozen=True):
    """The words for one of ``SEARCH_ACTIONS``. In the patterns, ``{}`` stands for the jobs.

    Attributes:
        verb: The word on a button that leads to the preview.
        command: The pattern for the button that confirms the action.
        effect: A sentence for the preview.
        done: The past participle, for the message that follows.
        audit_entry: The pattern for the audit log.
    """

    verb: str
    command: str
    effect: str
    done: str
    audit_entry: str

    @property
    def label(self) -> str:
        """The command without its jobs, for the page of one job."""
        return self.command.replace(" {}", "")


_RETRIES_BY_STATE: Final[dict[str, ActionWords]] = {
    EventState.DEAD: ActionWords(
        verb="Requeue",
        command="Requeue {}",
        effect="Dead letters go back to their queue, and their attempt counts are reset.",
        done="requeued",
        audit_entry="requeued {}",
    ),
    EventState.DELAYED: ActionWords(
        verb="Retry",
        command="Run {} now",
        effect="Waiting jobs become due at once.",
        done="set to run now",
        audit_entry="made {} due",
    ),
}


def get_action_words(name: str, states: Collection[str]) -> ActionWords:
    """Returns the words for the action ``name`` on jobs in these states."""
    if name == "retry" and len(set(states)) == 1:
        (state,) = set(states)
        if state in _RETRIES_BY_STATE:
            return _RETRIES_BY_STATE[state]
    action = SEARCH_ACTIONS[name]
    verb = name.capitalize()
    return ActionWords(verb, f"{verb} {{}}", action.effect, action.done, audit_entry=f"{action.done} {{}}")
