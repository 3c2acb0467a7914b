"""Writes the docstrings of the public names into the pages of the API reference.

A page marks the place with ``<!-- docstring of postroom.job -->`` and ``<!-- end -->``, and the rest of it is written
by hand. Some public names are assembled at run time, and most are defined in private modules. So each is first copied
with only its public members, and with annotations that name no module.
"""

import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import griffe

from postroom.core.queues.option_table import DEFAULTS

ROOT = Path(__file__).resolve().parents[1]
REFERENCE = ROOT / "docs" / "reference"
PAGES = [*sorted(REFERENCE.glob("api/*.md")), REFERENCE / "errors.md"]

PLACE = re.compile(r"^<!-- docstring of postroom\.(\S+) -->\n.*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
WIDTH = 118

CALLED_CLASSES = {
    "assign_queue": "core.queues.assign.AssignHandler",
    "flow": "extensions.flow.DeclareFlow",
    "faults": "testing.fault_mode.Faults",
}
METHODS_FROM = {
    "Job": ("extensions.jobs.enqueuer.Enqueuer", "extensions.jobs.observer.Observer", "core.queues.queue.Route"),
    "PostroomMixin": ("testing.room.PostroomFixture",),
}
OPTION_TYPES = {
    "job": "extensions.jobs.decorator.JobOptions",
    "set_limits": "core.queues.queue.LimitOptions",
    "with_options": "extensions.jobs.enqueuer.EnqueueOptions",
}
"""The TypedDict that has the annotations of a function's ``**options``."""

MEMBERS = {
    "Queue": ("set_limits", "aset_limits"),
    "PostroomFixture": (),
    "AsyncRun": ("once",),
    "BatchWorker": ("consume_batch",),
}
"""The members to show, for the classes whose others are internal or documented elsewhere."""

OVERLOADED = ("result", "aresult")
"""The methods of ``Job`` that have only overloads, which Griffe omits."""

ALIASES = {
    "Duration": "float | timedelta",
    "JobState": "str",
    "Keep": "str",
    "QueueLike": "Queue | Job | str",
    "Pause": "float | timedelta | datetime",
    "Missed": "str",
}

SECTION_TITLES = {
    griffe.DocstringSectionParameters: "Parameters",
    griffe.DocstringSectionOtherParameters: "Options",
    griffe.DocstringSectionAttributes: "Attributes",
    griffe.DocstringSectionRaises: "Raises",
}


def texts() -> dict[Path, str]:
    """Returns the text that each page should have."""
    package = griffe.load("postroom", search_paths=[ROOT / "src"])
    return {page: _text(page, package) for page in PAGES}


def _text(page: Path, package: Any) -> str:
    copier = Copier(package, links(each for each in PAGES if each.parent == page.parent))

    def fill(place: re.Match[str]) -> str:
        parts = [f"<!-- docstring of postroom.{place[1]} -->", *describe(copier.public(place[1])), "<!-- end -->"]
        return "\n\n".join(parts)

    return PLACE.sub(fill, page.read_text("utf-8")).replace(f"]({page.name}#", "](#")


def links(pages: Iterable[Path]) -> dict[str, str]:
    """Returns the link to each name's heading, by its path below ``postroom``. The pages are in one folder."""
    found = {}
    for page in pages:
        for heading, path in re.findall(r"### (.+)\n\n<!-- docstring of postroom\.(\S+)", page.read_text("utf-8")):
            anchor = re.sub(r"[^\w ]", "", heading).lower().replace(" ", "-")
            found[path] = f"{page.name}#{anchor}"
    return found


def describe(public: Any) -> Iterator[str]:
    """Yields the paragraphs about an object and its members."""
    if public.is_function or "__init__" in public.members:
        yield signature(public)
    if public.is_attribute:
        yield paragraphs(public.docstring.value)
        return
    for section in public.docstring.parsed:
        yield from _describe_section(section)
    for name, member in public.members.items():
        if name != "__init__":
            yield f"#### `{public.name}.{name}`"
            yield from describe(member)


def _describe_section(section: Any) -> Iterator[str]:
    if isinstance(section, griffe.DocstringSectionText):
        yield paragraphs(section.value)
    elif isinstance(section, griffe.DocstringSectionReturns):
        yield paragraphs(f"**Returns:** {section.value[0].description}")
    else:
        yield f"**{section.title or SECTION_TITLES[type(section)]}:**"
        yield "\n".join(wrap(f"- {_label(item)}: {item.description}", indent="  ") for item in section.value)


def _label(item: Any) -> str:
    if isinstance(item, griffe.DocstringRaise):
        return f"`{item.annotation}`"
    if item.annotation is None:
        return f"**`{item.name}`**"
    return f"**`{item.name}`** (`{item.annotation}`)"


def paragraphs(text: str) -> str:
    """Converts the paragraphs of a docstring. An indented one is Python code."""
    converted = []
    for paragraph in text.split("\n\n"):
        if paragraph.startswith("    "):
            converted.append(code(textwrap.dedent(paragraph)))
        else:
            converted.append(wrap(paragraph.replace("::", ":")))
    return "\n\n".join(converted)


def wrap(text: str, indent: str = "") -> str:
    one_line = " ".join(text.replace("``", "`").split())
    return textwrap.fill(one_line, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def code(text: str) -> str:
    """Returns a code block. The tests of the manual run blocks of ``python``, but not of ``py``."""
    return f"```py\n{text}\n```"


class Copier:
    def __init__(self, package: griffe.Module, links: dict[str, str]) -> None:
        self.package = package
        self.links = links

    def public(self, path: str) -> Any:
        name = path.rpartition(".")[2]
        source = self.package[CALLED_CLASSES.get(name, path)]
        if name in CALLED_CLASSES or source.is_function:
            return self.function(name, source)
        if source.is_attribute:
            return griffe.Attribute(name, docstring=source.docstring)
        copy, constructor = griffe.Class(name), self.function("__init__", source)
        copy.docstring, constructor.docstring = constructor.docstring, None
        if "Args:" in copy.docstring.value:
            copy.set_member("__init__", constructor)
        owners = [self.package[each] for each in METHODS_FROM.get(name, ())] or [source]
        declared = {*source.all_members, *OVERLOADED}
        for owner in owners:
            for key, member in (owner.members | owner.inherited_members).items():
                if key in MEMBERS.get(name, declared) and not key.startswith("_") and member.docstring:
                    if member.is_function:
                        its = self.function(key, member)
                    else:
                        its = griffe.Attribute(key, docstring=member.docstring)
                    copy.set_member(key, its)
        return copy

    def function(self, name: str, source: Any) -> griffe.Function:
        """Copies a function, or the constructor of a class with the class's docstring."""
        copy = griffe.Function(name, parameters=griffe.Parameters(*parameters(source)))
        if source.is_function:
            copy.returns = plain(source.returns)
            copy.labels = source.labels & {"async"}
        text = (source.docstring or source.mro()[0].docstring).value
        copy.docstring = griffe.Docstring(re.sub(r"``(\w+)``", self.link, text), parent=copy)
        copy.docstring.parsed = copy.docstring.parse(
            "google", returns_multiple_items=False, returns_named_value=False, warn_missing_types=False
        )
        for section in copy.docstring.parsed:
            if isinstance(section, griffe.DocstringSectionAttributes):
                for each in section.value:
                    each.annotation = plain(each.annotation or source.all_members[each.name].annotation)
            elif isinstance(section, griffe.DocstringSectionOtherParameters):
                types = self.package[OPTION_TYPES[name]].all_members
                for option in section.value:
                    option.annotation = plain(types[option.name].annotation)
        return copy

    def link(self, name: re.Match[str]) -> str:
        return f"[{name[0]}]({self.links[name[1]]})" if name[1] in self.links else name[0]


def signature(public: Any) -> str:
    """Returns the signature as a code block, without the annotations, which the list of parameters has."""
    bare = inspect.Signature(
        [
            inspect.Parameter(each.name, getattr(inspect.Parameter, each.kind.name.upper()))
            for each in public.parameters
            if each.name != "self"
        ]
    )
    defaults = {each.name: f"={each.default}" for each in public.parameters if each.default is not None}
    text = public.name + re.sub(r"(?<![*\w])\w+", lambda name: name[0] + defaults.get(name[0], ""), str(bare))
    if "async" in public.labels:
        text = f"async {text}"
    if public.is_function and public.returns:
        text += f" -> {public.returns}"
    return code(textwrap.fill(text.replace("'", '"'), 76, subsequent_indent="    "))


def parameters(source: Any) -> list[griffe.Parameter]:
    """Returns the parameters of a function or a class. Those of a class without ``__init__`` are its fields."""
    if source.is_function or "__init__" in source.all_members:
        found = [(each, each.kind, each.default) for each in source.parameters]
        if source.name == "Queue":  # Its last parameter is ``**options``.
            options = source.package["core.queues.queue.QueueOptions"].members.values()
            found[-1:] = [(each, griffe.ParameterKind.keyword_only, repr(DEFAULTS[each.name])) for each in options]
    else:
        kinds = griffe.ParameterKind
        fields = {name: each for base in reversed([source, *source.mro()]) for name, each in base.members.items()}
        found = [
            (each, kinds.positional_or_keyword if name == "queue" else kinds.keyword_only, each.value)
            for name, each in sorted(fields.items(), key=lambda field: field[0] != "queue")
            if each.is_attribute and each.annotation and "instance-attribute" in each.labels
        ]
    return [
        griffe.Parameter(
            each.name, annotation=plain(each.annotation), kind=kind, default=value(source, each.name, default)
        )
        for each, kind, default in found
    ]


def value(source: Any, name: str, default: Any) -> str | None:
    """Returns a default as text, with the value of a constant in place of its name."""
    if str(default) == "UNSET" or str(default).startswith(("DEFAULTS[", "Options().")):
        return repr(DEFAULTS[name])
    if isinstance(default, griffe.ExprName) and default.name.isupper():
        default = source.modules_collection[default.canonical_path].value
    return None if default is None else str(default)


def plain(annotation: Any) -> str | None:
    """Returns an annotation as text, or None if it would tell the reader nothing."""
    if annotation is None or str(annotation) in ("Any", "F", "UnsetType"):
        return None
    return re.sub(r"\w+", lambda word: ALIASES.get(word[0], word[0]), str(annotation).replace(" | UnsetType", ""))


def main() -> None:
    for page, text in texts().items():
        page.write_text(text, "utf-8")


if __name__ == "__main__":
    main()
