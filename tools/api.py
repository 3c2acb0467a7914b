"""Writes the docstrings of the public names into the pages of the API reference.

A page marks the place with ``<!-- docstring of postroom.job -->`` and ``<!-- end -->``, and the rest of it is written
by hand. Some public names are assembled at run time, and most are defined in private modules. So each is first copied
with only its public members, and with annotations that name no module.

An async twin, such as ``aenqueue``, is named below its original. The first sentence of its docstring only refers to
the original, and is left out.
"""

import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import griffe

from postroom.base.settings import SETTINGS
from postroom.core.queues.option_table import OPTIONS
from postroom.operate.events.find import JOB_STATES

ROOT = Path(__file__).resolve().parents[1]
REFERENCE = ROOT / "docs" / "reference"
PAGES = [*sorted(REFERENCE.glob("api/*.md")), REFERENCE / "errors.md"]

PLACE = re.compile(r"^<!-- docstring of postroom\.(\S+) -->\n.*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
WIDTH = 118

CALLED_CLASSES = {
    "assign_queue": "core.queues.assign.AssignHandler",
    "flow": "extensions.flow.DeclareFlow",
    "testing.faults": "testing.fault_mode.Faults",
}
METHODS_FROM = {
    "Job": ("extensions.jobs.enqueuer.Enqueuer", "extensions.jobs.observer.Observer", "core.queues.queue.Route"),
    "PostroomMixin": ("testing.room.PostroomFixture",),
}
OPTION_TYPES = {
    "Queue": "core.queues.queue.QueueOptions",
    "job": "extensions.jobs.decorator.JobOptions",
    "set_limits": "core.queues.queue.LimitOptions",
    "with_options": "extensions.jobs.enqueuer.EnqueueOptions",
}
"""The TypedDict that has the annotations of a function's ``**options``."""

DECLARATIONS = ("AssignHandler", "DeclareFlow")
"""Their signatures show ``**options``, as that of ``job`` does, because no value stands for an omitted option."""

MEMBERS = {
    "Queue": (),
    "RetryRule": (),
    "Event": ("done",),
    "LoopQueueProcessingWorker": ("consume_batch", "consume"),
    "PostroomFixture": (),
    "AsyncRun": ("once",),
    "BatchWorker": ("consume_batch",),
}
"""The members to show, for the classes whose others are internal or documented elsewhere."""

OVERLOADED = ("result", "aresult")
"""The methods of ``Job`` that have only overloads, which Griffe omits."""

ALIASES = {
    "Duration": "float | str | timedelta",
    "JobState": "str",
    "Keep": "str",
    "QueueLike": "Queue | Job | str",
    "Pause": "float | str | timedelta | datetime",
    "Missed": "str",
    "Every": "str | float | timedelta | ScheduleTimes",
    "JobStateOrPhase": "str",
    "PhaseName": "str",
    "StateName": "str",
    "State": "str",
    "BlockedBy": "str",
    "AroundPublish": "Callable",
}

COMPUTED_DEFAULTS = {"get_args(JobState)": repr(JOB_STATES)}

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
        module, _, name = path.rpartition(".")
        source = self.package[CALLED_CLASSES.get(path, path)]
        if path in CALLED_CLASSES or source.is_function:
            return self.function(name, source, self.package[module] if module else self.package)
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
                is_twin = key.startswith("a") and key[1:] in owner.all_members
                is_public = key in MEMBERS.get(name, declared) and not key.startswith("_")
                if is_public and member.docstring and not is_twin:
                    if member.is_function:
                        its = self.function(key, member, owner)
                    else:
                        its = griffe.Attribute(key, docstring=member.docstring)
                    copy.set_member(key, its)
        return copy

    def function(self, name: str, source: Any, owner: Any = None) -> griffe.Function:
        """Copies a function, or the constructor of a class with the class's docstring. ``owner`` is the module or
        class that may have its async twin."""
        declared = {each.name: each for each in parameters(source)}
        copy = griffe.Function(name, parameters=griffe.Parameters(*declared.values()))
        if source.is_function:
            copy.returns = plain(source.returns)
            copy.labels = source.labels & {"async"}
        text = (source.docstring or source.mro()[0].docstring).value
        copy.docstring = griffe.Docstring(self.linked(text), parent=copy)
        copy.docstring.parsed = copy.docstring.parse(
            "google", returns_multiple_items=False, returns_named_value=False, warn_missing_types=False
        )
        for section in copy.docstring.parsed:
            if isinstance(section, griffe.DocstringSectionAttributes):
                for each in section.value:
                    each.annotation = plain(each.annotation or source.all_members[each.name].annotation)
            elif isinstance(section, griffe.DocstringSectionOtherParameters):
                typed_dict = OPTION_TYPES.get(source.name)
                types = self.package[typed_dict].all_members if typed_dict else declared
                for option in section.value:
                    option.annotation = plain(types[option.name].annotation)
            elif isinstance(section, griffe.DocstringSectionParameters) and name == "configure":
                section.value = [each for each in section.value if each.name not in SETTINGS]
        copy.parameters = griffe.Parameters(*shown_parameters(source.name, declared.values()))
        if owner is not None and f"a{name}" in owner.all_members:
            note = twin_note(source, owner.all_members[f"a{name}"])
            copy.docstring.parsed.append(griffe.DocstringSectionText(self.linked(note)))
        return copy

    def linked(self, text: str) -> str:
        """Links each public name in the text, and each method that is written as ``Class.method``."""
        return re.sub(r"``(\w+)(?:\.(\w+))?``", self.link, text)

    def link(self, mention: re.Match[str]) -> str:
        text, name, method = mention[0], mention[1], mention[2]
        if name not in self.links:
            return text
        page = self.links[name].partition("#")[0]
        target = f"{page}#{name.lower()}{method}" if method else self.links[name]
        return f"[{text}]({target})"


def twin_note(original: Any, twin: Any) -> str:
    """Returns the paragraph that names an async twin, and says how it differs."""
    lacking = [f"``{each.name}``" for each in original.parameters if each.name not in twin.parameters]
    without = f", without {' and '.join(lacking)}" if lacking else ""
    differences = " ".join(twin.docstring.value.split()).partition(". ")[2]
    return f"**Async:** `{twin.name}`{without}. {differences}"


def shown_parameters(name: str, declared: Iterable[griffe.Parameter]) -> list[griffe.Parameter]:
    """Returns the parameters for a signature, in which one stands for all options or all settings."""
    if name in DECLARATIONS:
        folded, rest = OPTIONS.keys() - {"queue"}, "options"
    elif name == "configure":
        folded, rest = set(SETTINGS), "settings"
    else:
        return list(declared)
    own = [each for each in declared if each.name not in folded]
    return [*own, griffe.Parameter(rest, kind=griffe.ParameterKind.var_keyword)]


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
    else:
        kinds = griffe.ParameterKind
        fields = {name: each for base in reversed([source, *source.mro()]) for name, each in base.members.items()}
        found = [
            (each, kinds.positional_or_keyword if name == "queue" else kinds.keyword_only, each.value)
            for name, each in sorted(fields.items(), key=lambda field: field[0] != "queue")
            if each.is_attribute and each.annotation and "instance-attribute" in each.labels
        ]
    return [
        griffe.Parameter(each.name, annotation=plain(each.annotation), kind=kind, default=value(source, default))
        for each, kind, default in found
    ]


def value(source: Any, default: Any) -> str | None:
    """Returns a default as text, with the value of a constant in place of its name."""
    if isinstance(default, griffe.ExprName) and default.name.isupper() and default.name != "UNSET":
        default = source.modules_collection[default.canonical_path].value
    return None if default is None else COMPUTED_DEFAULTS.get(str(default), str(default))


def plain(annotation: Any) -> str | None:
    """Returns an annotation as text, or None if it would tell the reader nothing."""
    if annotation is None or str(annotation) in ("Any", "F", "UnsetType"):
        return None
    return re.sub(
        r"\w+",
        lambda word: ALIASES.get(word[0], word[0]),
        str(annotation).replace(" | UnsetType", "").replace("builtins.", ""),
    )


def main() -> None:
    for page, text in texts().items():
        page.write_text(text, "utf-8")


if __name__ == "__main__":
    main()
