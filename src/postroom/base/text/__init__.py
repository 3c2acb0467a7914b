"""Functions that escape, match and suggest text."""
