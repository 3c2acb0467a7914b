"""Finds out whether a value arrives as it was sent. Arguments, results, notifications and schedules all ask here.

``comparison`` compares a value with what its JSON decodes to, and ``compounding`` examines the content that differs.
``changes`` says which findings are errors, and warns of the others.
"""
