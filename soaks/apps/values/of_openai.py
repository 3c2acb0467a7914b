"""Replies of OpenAI's SDK. It does not validate them, so they may lack fields or have unknown literals."""

from functools import partial
from typing import Any

from openai import OpenAI
from openai.types import CreateEmbeddingResponse
from openai.types.chat import ChatCompletion, ChatCompletionChunk, ChatCompletionMessage, ParsedChatCompletion
from openai.types.responses import ParsedResponse, Response, ResponseOutputItem
from pydantic import BaseModel

from soaks.apps.values.sample import Sample
from soaks.apps.values.transport import answering

TEXT = '{"city": "Oslo"}'
FUNCTION = {"name": "weather", "arguments": TEXT}
ANSWER = {"role": "assistant", "content": TEXT}
CALL = {"role": "assistant", "tool_calls": [{"index": 0, "id": "1", "type": "function", "function": FUNCTION}]}
USAGE = {"prompt_tokens": 1, "total_tokens": 1}
OUTPUT_TEXT = {"type": "output_text", "text": TEXT, "annotations": []}
OUTPUT_MESSAGE = {"type": "message", "id": "1", "role": "assistant", "status": "completed", "content": [OUTPUT_TEXT]}
OUTPUT_CALL = {"type": "function_call", "call_id": "1", **FUNCTION}
REASONING = {"type": "reasoning", "id": "1", "summary": []}
RESPONSE = {
    "id": "1",
    "object": "response",
    "created_at": 1,
    "model": "model",
    "output": [OUTPUT_MESSAGE],
    "parallel_tool_calls": True,
    "tool_choice": "auto",
    "tools": [],
}


class Place(BaseModel):
    city: str


def completion_body(**choice: Any) -> dict[str, Any]:
    choices = [{"index": 0, "finish_reason": "stop", **choice}]
    return {"id": "1", "object": "chat.completion", "created": 1, "model": "model", "choices": choices}


def complete(message: dict[str, Any] = ANSWER, finish_reason: str | None = "stop", **fields: Any) -> ChatCompletion:
    client = OpenAI(**answering(completion_body(message=message, finish_reason=finish_reason) | fields))
    return client.chat.completions.create(model="model", messages=[])


def parse_completion() -> ParsedChatCompletion[Place]:
    client = OpenAI(**answering(completion_body(message=ANSWER)))
    return client.chat.completions.parse(model="model", messages=[], response_format=Place)


def streaming_client(delta: dict[str, Any]) -> OpenAI:
    return OpenAI(**answering([completion_body(delta=delta) | {"object": "chat.completion.chunk"}]))


def stream_completion(delta: dict[str, Any] = ANSWER, **options: Any) -> ParsedChatCompletion:
    with streaming_client(delta).chat.completions.stream(model="model", messages=[], **options) as stream:
        return stream.get_final_completion()


def read_chunks() -> list[ChatCompletionChunk]:
    return list(streaming_client(ANSWER).chat.completions.create(model="model", messages=[], stream=True))


def respond(**fields: Any) -> Response:
    return OpenAI(**answering(RESPONSE | fields)).responses.create(model="model", input="")


def parse_response() -> ParsedResponse[Place]:
    return OpenAI(**answering(RESPONSE)).responses.parse(model="model", input="", text_format=Place)


def stream_response() -> ParsedResponse:
    events = [
        {"type": "response.created", "sequence_number": 0, "response": RESPONSE | {"output": []}},
        {"type": "response.completed", "sequence_number": 1, "response": RESPONSE},
    ]
    with OpenAI(**answering(events)).responses.stream(model="model", input="") as stream:
        return stream.get_final_response()


def embed(**fields: Any) -> CreateEmbeddingResponse:
    embedding = {"object": "embedding", "index": 0, "embedding": "zczMPQAAAD8="}  # 0.1 and 0.5
    client = OpenAI(**answering({"object": "list", "model": "model", "data": [embedding], **fields}))
    return client.embeddings.create(model="model", input="")


reply = partial(Sample, is_reply=True)
SAMPLES = [
    reply("openai_completion", ChatCompletion, complete),
    reply("openai_message", ChatCompletionMessage, lambda: complete().choices[0].message),
    reply("openai_tool_call", ChatCompletion, lambda: complete(CALL, "tool_calls")),
    reply("openai_extra_field", ChatCompletion, lambda: complete(ANSWER | {"reasoning_content": "Hmm"})),
    reply("openai_unknown_literal", ChatCompletion, lambda: complete(finish_reason="eos")),
    reply("openai_unknown_literal_in_list", list[ChatCompletion], lambda: [complete(service_tier="on_demand")]),
    reply("openai_null_field", ChatCompletion, lambda: complete(finish_reason=None)),
    reply("openai_missing_field", ChatCompletion, lambda: complete(usage=USAGE)),
    reply("openai_chunks", list[ChatCompletionChunk], read_chunks),
    reply("openai_streamed", ChatCompletion, stream_completion),
    reply("openai_streamed_for_parsed", ParsedChatCompletion, stream_completion),
    reply("openai_streamed_message", ChatCompletionMessage, lambda: stream_completion().choices[0].message),
    reply("openai_streamed_tool_call", ChatCompletion, lambda: stream_completion(CALL)),
    reply(
        "openai_streamed_and_parsed", ParsedChatCompletion[Place], lambda: stream_completion(response_format=Place)
    ),
    reply("openai_parsed", ParsedChatCompletion[Place], parse_completion),
    reply("openai_parsed_for_bare", ParsedChatCompletion, parse_completion),
    reply("openai_parsed_for_base", ChatCompletion, parse_completion),
    reply("openai_response", Response, respond),
    reply("openai_response_tool_call", Response, lambda: respond(output=[REASONING, OUTPUT_CALL])),
    reply("openai_response_items", list[ResponseOutputItem], lambda: respond(output=[REASONING, OUTPUT_CALL]).output),
    reply("openai_response_unknown_item", Response, lambda: respond(output=[{"type": "novel_call", "id": "1"}])),
    reply("openai_response_missing_field", Response, lambda: respond(usage={"input_tokens": 1})),
    reply("openai_response_streamed", Response, stream_response),
    reply("openai_response_parsed", ParsedResponse[Place], parse_response),
    reply("openai_response_parsed_for_base", Response, parse_response),
    reply("openai_embeddings", CreateEmbeddingResponse, lambda: embed(usage=USAGE)),
    reply("openai_embeddings_without_usage", CreateEmbeddingResponse, embed),
    Sample("openai_history", list[dict], lambda: [{"role": "user", "content": "Hi"}, complete().choices[0].message]),
]
