from collections.abc import Callable, Mapping

Links = Callable[[set[str]], Mapping[str, str]]
"""Gets names that a text contains. Returns those that exist, each with its link, or with "" if it has none."""
