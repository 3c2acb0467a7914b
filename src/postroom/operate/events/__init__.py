"""Finds, shows and changes stored events, dead letters and flows."""
