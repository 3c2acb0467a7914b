from importlib.util import find_spec
from typing import Any

from django.core import checks

from postroom.processors import config


class MarkdownConfig(config.ProcessorConfig):
    name = "postroom.processors.markdown"
    label = "markdown"
    verbose_name = "Markdown"


@checks.register
def check_libraries(app_configs: Any = None, **kwargs: Any) -> list[checks.CheckMessage]:
    """Warns if a package that rendering needs is missing. Otherwise a process would fail only at its first
    message."""
    missing = [name for name in ("emoji", "markdown_it", "pygments") if find_spec(name) is None]
    if not missing:
        return []
    what = f"Markdown needs further packages: there is no {', no '.join(missing)}."
    hint = "pip install 'postroom[markdown]' on each machine that renders messages."
    return [checks.Warning(what, hint=hint, obj=MarkdownConfig.name, id="postroom.W011")]
