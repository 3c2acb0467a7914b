"""Decisions as pure functions. They do no I/O, and the time and random numbers are passed in."""
