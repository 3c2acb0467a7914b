"""Finds out whether a value arrives as it was sent. Arguments, results and schedules all ask here.

``restoring`` brings back what JSON loses. ``comparison`` compares the outcome with the value that was sent, and
``compounding`` examines the content that differs. ``changes`` describes the findings.
"""
