"""Declares, publishes and consumes events. It knows no feature and no framework."""
