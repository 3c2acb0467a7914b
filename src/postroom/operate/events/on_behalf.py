"""Enqueues a job in the place of another. It has the original's context, and never the operator's.

``original`` are the headers of that other job.
"""

from functools import partial
from typing import Any

from msgspec import structs

from postroom.base.wire import headers as h
from postroom.base.wire.message import Content, Headers, Message
from postroom.base.wire.tenants import tenant_headers
from postroom.core.publish.messages import PublishOptions, message_of
from postroom.core.publish.publish import delay_in_broker, deliver, surrounded
from postroom.core.queues.queue import Route


def message_on_behalf(route: Route[Any], content: Content, options: PublishOptions, original: Headers) -> Message:
    """Returns a message with the original's tenant, locale and application's headers. Raises WrongPayload and
    PostroomError."""
    # An empty value hides the operator's tenant while the unique key is computed.
    tenancy = {name: original.get(name, "") for name in h.TENANCY}
    options = structs.replace(options, headers=application_headers(original))
    message = message_of(route, Content(content.body, content.headers | tenancy), options)
    for name in (*h.TENANCY, *h.LOCALE):
        message.headers.pop(name, None)
        if name in original:
            message.headers[name] = original[name]
    return message


def publish_on_behalf(route: Route[Any], message: Message, options: PublishOptions, original: Headers | None) -> None:
    """Publishes a message at once, outside any transaction. Unless ``original`` is None, middleware cannot change
    what the message has of it. Raises NotPublished and PublishUnknown."""
    delay = delay_in_broker(route, [message], options)
    fixed_headers = None
    if original is not None:
        fixed_headers = application_headers(original) | tenant_headers(original)
    surrounded(route.name, [message], partial(deliver, route.name, [message], delay), fixed_headers)


def publish_without_tenant(route: Route[Any], content: Content) -> str:
    """Publishes an event that has nothing of the operator's context, and returns its id."""
    options = PublishOptions()
    message = message_on_behalf(route, content, options, original={})
    publish_on_behalf(route, message, options, original={})
    return message.id


def application_headers(headers: Headers) -> Headers:
    return {name: value for name, value in headers.items() if not name.startswith(h.PREFIX)}
