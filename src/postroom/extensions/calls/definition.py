"""What is declared about a job or a flow, and how a call of it becomes a message and a call again.

``send_invite.enqueue(7)`` sends a message with:

- a **body** that is the JSON of the arguments by their names, ``{"user_id": 7}``, validated against the annotations.
  If the queue has keys, the defaults are filled in, because one of them may be the key. A flow with one parameter
  sends the argument itself. If that looks like a call by name, ``CALL_DETAILS`` says that it is positional.
- the header ``CALL`` if the body has arguments by their names, and ``CALL_DETAILS`` for what JSON cannot say.
- the id and the headers that ``core/publish/messages.py`` gives every message: its version, options and keys.

Steps of flows, schedules, edited dead letters and ``postroom publish`` get their ``Content`` here too.
"""

import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property, update_wrapper
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec import Struct

from postroom.base.system.annotations import signature
from postroom.base.wire import headers as h
from postroom.base.wire.call_details import SHAPES, CallDetails, details_header, details_in, types_of
from postroom.base.wire.codec import BadBody, parse, to_json
from postroom.base.wire.message import Content, Headers, Message
from postroom.errors import WrongPayload
from postroom.extend import DEFINITION, PublishOptions, Route, current, message_of, queues_by_code

from .arguments import Arguments, SingleArgument, are_plain, fields_in

if TYPE_CHECKING:
    from .function import DeclaredFunction  # Importing it would slow down --help.

MAX_TYPES_IN_HEADER: Final = 4096
"""The bytes beyond which the note of a call's types moves from its header to the field ``SHAPES``."""

_ONLY_CALL: Final[Headers] = {h.CALL: True}
_TICK_FIELDS: Final = ["due"]


class JobDefinition(Struct, frozen=True, eq=False, dict=True):
    """A job or a flow. ``has_own_queue`` says whether a flow that calls it must publish the call, because it has
    options or is a flow itself. Each method that returns a ``Content`` raises WrongPayload."""

    declared: DeclaredFunction
    arguments: Arguments | SingleArgument
    route: Route[Any]
    has_own_queue: bool
    is_periodic: bool
    is_flow: bool = False

    @property
    def function(self) -> Callable[..., Any]:
        return self.declared.function

    @property
    def defaults(self) -> Mapping[str, Any]:
        return self.arguments.defaults

    @cached_property
    def parameters(self) -> list[inspect.Parameter]:
        """The parameters for which a caller gives arguments. A flow's ``Run`` is not among them."""
        parameters = list(signature(self.function).parameters.values())
        if self.is_flow:
            return parameters[1:]
        return parameters

    def attach(self) -> None:
        """Lets the function and its code lead to this definition, and the route's events state their version."""
        vars(self.function).update({DEFINITION: self, "queue": self.route.queue})
        self.route.knows_version = True
        code = getattr(inspect.unwrap(self.function), "__code__", None)
        if code is not None:
            queues_by_code[code] = self.route.name

    # From a call to a message

    def message(self, content: Content, options: PublishOptions) -> Message:
        return message_of(self.route, content, options)

    def content(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Content:
        """Returns the content for the arguments of a call."""
        positional = 0
        if args and not self.is_flow and self.declared.needs_positions:
            positional = len(args)
        return self.content_of_payload(self.arguments.payload(args, kwargs), positional)

    def content_of_item(self, item: Any) -> Content:
        """Returns the content for a tuple or a dict of arguments. For a flow with one parameter, the item may
        also be the argument itself."""
        arguments = self.arguments
        if isinstance(arguments, Arguments):
            return self.content(*arguments.call_in(item))
        return self._content_of_either(arguments, item, self.content_of_payload)

    def _content_of_either(self, arguments: SingleArgument, value: Any, encode: Callable[[Any], Content]) -> Content:
        """Returns the content for a value that is the only argument itself, or a call with it. Only one may fit."""
        call = arguments.call_in(value)
        if call is None:
            return encode(value)
        argument = arguments.payload(*call)
        try:
            content = encode(value)
        except WrongPayload:
            return encode(argument)
        try:
            encode(argument)
        except WrongPayload:
            return content
        if not self.parameters:
            return content
        raise arguments.unclear_call()

    def content_of_json(self, data: Any, original: Headers | None = None) -> Content:
        """Returns the content for arguments that somebody has typed, perhaps in the place of an event with the
        ``original`` headers. For a flow with one parameter, the data may also be the argument itself."""
        arguments = self.arguments
        details = details_in(original or {})
        if isinstance(arguments, SingleArgument):
            return self._content_of_typed_argument(arguments, data, details)
        if not (arguments.by_name and isinstance(data, dict)):
            return Content(self.route.encode(data), details_header(self.route.name, {}, 0, details.types))
        if self._is_tick(data):
            return self.tick_content()
        payload = self._with_defaults(arguments.payload((), data))
        body, note = self.route.codec.encode_noted(self.route.name, payload, is_call=True)
        types_of_defaults = {key: part for key, part in (note or {}).items() if key[1:] not in data}
        types = types_of_defaults | details.types if isinstance(details.types, dict) else types_of_defaults
        headers = details_header(self.route.name, payload, details.positional, types or None)
        return Content(self.route.check_size(body), _ONLY_CALL | headers)

    def _content_of_typed_argument(self, arguments: SingleArgument, data: Any, original: CallDetails) -> Content:
        def encode(argument: Any) -> Content:
            body = self.route.encode(argument)
            return Content(body, details_header(self.route.name, {}, self._positional_in(body), original.types))

        if original.positional:  # The edited event has stated that its payload is the argument itself.
            return encode(data)
        return self._content_of_either(arguments, data, encode)

    def _positional_in(self, body: bytes) -> int:
        """Returns 1 if a flow's only argument looks like a call by name, so that a header must say what it is."""
        arguments = self.arguments
        return int(isinstance(arguments, SingleArgument) and arguments.argument_by_name(body) is not None)

    def content_of_stored(self, payload: Any, headers: Headers) -> Content:
        """Returns the content for a payload that a schedule has stored with these headers. It may have arguments
        that a deploy has removed since."""
        return Content(self.route.encode(self._with_defaults(payload), is_stored=True), headers)

    def tick_content(self) -> Content:
        return self.content((), {})

    def content_of_payload(self, payload: Any, positional: int = 0) -> Content:
        """Returns the content for a payload. The job's decorators get so many ``positional`` arguments."""
        payload = self._with_defaults(payload)
        body, types = self.route.codec.encode_noted(self.route.name, payload, is_call=True)
        if types and self.arguments.by_name and len(to_json(types)) > MAX_TYPES_IN_HEADER:
            body, types = to_json({**(fields_in(body) or {}), SHAPES: types}), SHAPES
        headers, named = _ONLY_CALL, payload
        if not self.arguments.by_name:
            headers, named = {}, self.arguments.named(payload)
            positional = self._positional_in(body)
        if positional or types or not are_plain(named):
            headers = headers | details_header(self.route.name, named, positional, types)
        return Content(self.route.check_size(body), headers)

    def _with_defaults(self, payload: Any) -> Any:
        if self.arguments.defaults and self.route.has_keys and isinstance(payload, dict):
            return {**self.arguments.defaults, **payload}
        return payload

    # From a message to a payload

    def decode(self, event: Message) -> Any:
        """Returns an event's payload. The code that has enqueued it may have had other parameters. A call whose
        version is unknown is never changed by ``upgrade`` if it also fits as it is. Raises BadBody and
        NeedsNewerCode."""
        route = self.route
        may_be_tick = self.is_periodic and h.CALL not in event.headers
        if may_be_tick and self._is_tick(fields_in(event.body) or {}):
            body = b"{}" if self.arguments.by_name else event.body
            return route.codec.decode(body)
        is_outdated = route.is_outdated(event)
        if is_outdated and self.may_be_current(event):
            self.refuse_guess(event)
            is_outdated = False
        body = event.body if is_outdated else self.arguments.adapted_body(event)
        try:
            payload = route.decode(event) if is_outdated else route.codec.decode(body)
        except BadBody:
            argument = self._argument_by_name(event)
            if argument is None:
                raise
            body, payload = argument, route.codec.decode(argument)
        if h.CALL_DETAILS not in event.headers:
            return payload
        details = details_in(event.headers)
        details.unset_fields(self.arguments.named(payload))
        if not details.types:
            return payload
        if is_outdated:
            body = to_json(payload)
        return route.codec.restore(payload, body, self._adapted_note(types_of(event), event, body))

    def may_be_current(self, event: Message) -> bool:
        """Returns whether an event calls a job by its name alone, without a version, and fits the present
        parameters. Raises NeedsNewerCode for a secret that cannot be decrypted."""
        arguments = self.arguments
        if self.is_flow or h.CALL in event.headers or h.number(event.headers, h.VERSION):
            return False
        assert isinstance(arguments, Arguments)
        fields = fields_in(event.body)
        if fields is None or not (arguments.takes_any_keyword or fields.keys() <= arguments.names):
            return False
        try:
            self.route.codec.decode(event.body)
        except BadBody:
            return False
        return True

    def refuse_guess(self, event: Message) -> None:
        """Raises BadBody if the arguments of an event that ``may_be_current`` depend on its version."""
        route = self.route
        with suppress(BadBody):
            upgraded = route.upgraded_data(event)
            if upgraded == parse(event.body):
                return
            as_sent = route.codec.decode(event.body)
            if {**self.defaults, **route.codec.convert(upgraded)} == {**self.defaults, **as_sent}:
                return
        raise BadBody(
            f"it states no version, and fits version {route.version}, but upgrade() would not leave it as it is. "
            f"Enqueue it again through a stub with @job(remote=True, version=…), or with the header {h.VERSION}"
        )

    def refuse_unclear_call(self, event: Message) -> None:
        """Raises WrongPayload if an event fits a flow's only parameter both as a call by name and as the argument
        itself, and its sender has not said which it is."""
        argument = self._argument_by_name(event)
        if argument is None:
            return
        with suppress(BadBody):
            self.route.codec.decode(event.body)
            self.route.codec.decode(argument)
            raise cast(SingleArgument, self.arguments).unclear_call()

    def _argument_by_name(self, event: Message) -> bytes | None:
        """Returns the JSON of a flow's only argument, if a sender without the flow's code may have named it."""
        if not isinstance(self.arguments, SingleArgument) or h.CALL in event.headers:
            return None
        if details_in(event.headers).positional or self.route.is_outdated(event):
            return None
        return self.arguments.argument_by_name(event.body)

    def _adapted_note(self, note: Any, event: Message, body: bytes) -> Any:
        """Returns the note of an event's types for the ``body`` that this code reads in the place of its own."""
        was_by_name = h.CALL in event.headers
        if body is event.body or (not was_by_name and not self.arguments.by_name):
            return note
        old = (fields_in(event.body) or {}) if was_by_name else {"": event.body}
        notes = note if was_by_name else {".": note}
        by_json = {bytes(old[name]): notes.get(f".{name}") for name in old}
        if not self.arguments.by_name:
            return by_json.get(body)
        new = fields_in(body) or {}  # A renamed argument is recognized by its JSON.
        renamed = {bytes(old[name]) for name in old.keys() - new.keys()}
        added = [name for name in new.keys() - old.keys() if bytes(new[name]) in renamed]
        return notes | {f".{name}": by_json[bytes(new[name])] for name in added}

    def _is_tick(self, fields: Mapping[str, Any]) -> bool:
        return self.is_periodic and list(fields) == _TICK_FIELDS


def function_to_declare(function: Any) -> Any:
    """Returns the function, or a copy if it is a job or a flow already. Each declaration needs an object of its own,
    because its methods, such as ``enqueue``, are attributes of the function."""
    earlier = getattr(function, DEFINITION, None)
    if not isinstance(earlier, JobDefinition) or earlier.function is not function:
        return function
    if current().registry.queues.get(earlier.route.name) is not earlier.route.queue:
        return function  # The earlier declaration has been discarded, as between tests.
    copy = FunctionType(function.__code__, function.__globals__, None, function.__defaults__, function.__closure__)
    copy.__kwdefaults__ = function.__kwdefaults__
    return update_wrapper(copy, function)


def definition_of(function: object) -> JobDefinition | None:
    """Returns the definition of a job or a flow. Returns None for anything else, also for a wrapper with another
    name to which ``functools.wraps`` has copied the job's attributes."""
    definition = getattr(function, DEFINITION, None)
    if not isinstance(definition, JobDefinition):
        return None
    if function is definition.function or function is definition.declared.outermost():
        return definition
    return None
