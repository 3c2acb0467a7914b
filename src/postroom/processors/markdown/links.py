"""The type of the functions that resolve mentions and channels."""

from collections.abc import Callable, Mapping

Links = Callable[[set[str]], Mapping[str, str]]
"""A function that takes the names in a text, and maps each one that exists to its URL, or to "" if it has no page."""
