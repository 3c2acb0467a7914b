"""Writes the objects of Kubernetes as YAML."""

import json
import re
from collections.abc import Iterator
from typing import Any, Final

Manifest = dict[str, Any]

_PLAIN: Final = re.compile(r"(?!(?:y|n|yes|no|on|off|true|false|null)$)[a-z/][\w./-]*", re.ASCII | re.IGNORECASE)
"""Matches a text that every version of YAML reads as a string without quotes."""


def build_manifest(
    api: str, kind: str, name: str, spec: dict[str, Any], labels: dict[str, str] | None = None
) -> Manifest:
    metadata: dict[str, Any] = {"name": name}
    if labels:
        metadata["labels"] = labels
    return {"apiVersion": api, "kind": kind, "metadata": metadata, "spec": spec}


def as_yaml(value: Manifest) -> str:
    return "".join(f"{line}\n" for line in _render_lines(value))


def _render_lines(mapping: dict[str, Any]) -> Iterator[str]:
    for key, value in mapping.items():
        if isinstance(value, dict):
            yield f"{key}:"
            yield from (f"  {line}" for line in _render_lines(value))
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            yield f"{key}:"
            for item in value:
                prefix = "  - "
                for line in _render_lines(item):
                    yield prefix + line
                    prefix = "    "
        elif isinstance(value, str) and "\n" in value:
            yield f"{key}: |-"
            yield from (f"  {line}" for line in value.split("\n"))
        elif isinstance(value, str) and _PLAIN.fullmatch(value):
            yield f"{key}: {value}"
        else:
            yield f"{key}: {json.dumps(value, ensure_ascii=False)}"
