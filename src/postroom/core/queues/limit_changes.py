"""The controls that a change of a declared queue's limits consists of."""

from collections.abc import Mapping
from typing import Any

from msgspec import structs

from postroom.base.policy.controls import Control, Setting, new_controls
from postroom.base.wire.flow_queues import QueueRole, steps_queue
from postroom.core.runtime.runtime import current

from .former_names import former_addresses
from .named_keys import declared_rules
from .queue import Route
from .roles import role_of


def controls_for(route: Route[Any], key: str | None, values: Mapping[Setting, object]) -> list[Control]:
    """Returns the controls that give these values to a ``key_text``, or to the queue. They also apply under
    its former names. Raises PostroomError."""
    controls = new_controls(route.name, declared_rules(route), key, values, current().time_of_change())
    former_queues = [address.queue for address in former_addresses(route) if not address.job and not route.job]
    controls += [structs.replace(control, queue=queue) for queue in former_queues for control in controls]
    return with_steps(controls) if role_of(route.name) is QueueRole.FLOW else controls


def with_steps(controls: list[Control]) -> list[Control]:
    """Returns a flow's controls, and those that pause or resume the same tenants in its queue of parallel steps."""
    pauses = [control for control in controls if control.setting is Setting.PAUSED]
    return controls + [structs.replace(pause, queue=steps_queue(pause.queue), fields="") for pause in pauses]
