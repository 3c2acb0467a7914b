"""Replies of Anthropic's SDK. It does not validate them, so they may lack fields or have unknown literals."""

from functools import partial
from typing import Any

from anthropic import Anthropic
from anthropic.types import ContentBlock, Message, ParsedMessage, RawMessageStreamEvent, Usage
from pydantic import BaseModel

from soaks.apps.values.sample import Sample
from soaks.apps.values.transport import answering

REQUEST = {"model": "model", "max_tokens": 10, "messages": []}
TEXT = {"type": "text", "text": '{"city": "Oslo"}'}
TOOL_USE = {"type": "tool_use", "id": "1", "name": "weather", "input": {"city": "Oslo"}}
THINKING = {"type": "thinking", "thinking": "Hmm", "signature": "signed"}
MESSAGE = {
    "id": "1",
    "type": "message",
    "role": "assistant",
    "model": "model",
    "content": [TEXT],
    "stop_reason": "end_turn",
    "usage": {"input_tokens": 1, "output_tokens": 1},
}
STREAMED_TEXT = TEXT | {"text": ""}, {"type": "text_delta", "text": "Hello"}
STREAMED_TOOL_USE = TOOL_USE | {"input": {}}, {"type": "input_json_delta", "partial_json": TEXT["text"]}


class Place(BaseModel):
    city: str


def create(**fields: Any) -> Message:
    return Anthropic(**answering(MESSAGE | fields)).messages.create(**REQUEST)


def parse() -> ParsedMessage[Place]:
    return Anthropic(**answering(MESSAGE)).messages.parse(**REQUEST, output_format=Place)


def streaming_client(block: dict[str, Any], delta: dict[str, Any]) -> Anthropic:
    events = [
        {"type": "message_start", "message": MESSAGE | {"content": [], "stop_reason": None}},
        {"type": "content_block_start", "index": 0, "content_block": block},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 2}},
        {"type": "message_stop"},
    ]
    return Anthropic(**answering(events))


def stream_message(block: dict[str, Any], delta: dict[str, Any]) -> Message:
    with streaming_client(block, delta).messages.stream(**REQUEST) as stream:
        return stream.get_final_message()


def read_events() -> list[RawMessageStreamEvent]:
    return list(streaming_client(*STREAMED_TEXT).messages.create(**REQUEST, stream=True))


reply = partial(Sample, is_reply=True)
SAMPLES = [
    reply("anthropic_message", Message, create),
    reply("anthropic_usage", Usage, lambda: create().usage),
    reply("anthropic_tool_use", Message, lambda: create(content=[THINKING, TOOL_USE], stop_reason="tool_use")),
    reply("anthropic_blocks", list[ContentBlock], lambda: create(content=[TEXT, TOOL_USE]).content),
    reply("anthropic_unknown_literal", Message, lambda: create(stop_reason="novel_reason")),
    reply("anthropic_unknown_block", Message, lambda: create(content=[{"type": "novel_block", "data": "1"}])),
    reply("anthropic_missing_field", Message, lambda: create(usage={"output_tokens": 1})),
    reply("anthropic_events", list[RawMessageStreamEvent], read_events),
    reply("anthropic_streamed", Message, lambda: stream_message(*STREAMED_TEXT)),
    reply("anthropic_streamed_blocks", list[ContentBlock], lambda: stream_message(*STREAMED_TEXT).content),
    reply("anthropic_streamed_tool_use", Message, lambda: stream_message(*STREAMED_TOOL_USE)),
    reply("anthropic_parsed", ParsedMessage[Place], parse),
    reply("anthropic_parsed_for_base", Message, parse),
    Sample("anthropic_history", list[dict], lambda: [{"role": "assistant", "content": create().content}]),
]
