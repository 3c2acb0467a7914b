"""Tests of ``postroom.flask``."""
