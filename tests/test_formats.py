"""Pins the encoded names of each ``Struct`` that Postroom stores, sends to another process or prints as JSON.

``formats.toml`` lists the fields of each class in their order. ``type=…`` stands for its tag, and ``[]`` says that it
is encoded as an array, so that the order matters. Add a line for a new class, and append a new field, with a default.
To rename an attribute, keep its encoded name with ``msgspec.field(name=…)``.
"""

import re
import tomllib
from pathlib import Path
from pkgutil import resolve_name
from typing import get_args

import msgspec

SOURCE = Path(__file__).parents[1] / "src"
PINNED = {
    f"{module}:{name}": fields
    for module, classes in tomllib.loads(Path(__file__).with_name("formats.toml").read_text()).items()
    for name, fields in classes.items()
}
WITH_ENCODING_OPTIONS = re.compile(r"^class (\w+)\([^:]*\b(?:array_like|tag|omit_defaults|rename)=", re.MULTILINE)


def describe_encoding(struct):
    config = struct.__struct_config__
    words = []
    if config.array_like:
        words.append("[]")
    if config.tag is not None:
        words.append(f"{config.tag_field}={config.tag}")
    return " ".join([*words, *struct.__struct_encode_fields__])


def find_structs(annotation):
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
        yield f"{annotation.__module__}:{annotation.__name__}"
    for argument in get_args(annotation):
        yield from find_structs(argument)


def test_encoded_names_have_not_changed():
    assert {path: describe_encoding(resolve_name(path)) for path in PINNED} == PINNED


def test_structs_within_a_pinned_struct_are_pinned():
    nested = set()
    for path in PINNED:
        for field in msgspec.structs.fields(resolve_name(path)):
            nested.update(find_structs(field.type))
    assert nested - PINNED.keys() == set()


def test_structs_with_encoding_options_are_pinned():
    paths = set()
    for file in SOURCE.rglob("*.py"):
        module = ".".join(file.relative_to(SOURCE).with_suffix("").parts)
        paths.update(f"{module}:{name}" for name in WITH_ENCODING_OPTIONS.findall(file.read_text("utf-8")))
    assert paths
    assert paths - PINNED.keys() == set()
