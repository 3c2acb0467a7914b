"""Reads and writes the table ``results``, which several features share. No other package has statements for it.

Each feature has a module for its rows: ``outcome_rows``, ``flow_rows``, ``item_rows``, ``celery_rows``,
``chord_rows``, ``output_rows``, ``schedule_rows`` and ``documents``. The module ``results`` has the statements that
they share. ``searched_rows``, ``erasing`` and ``cleanup`` work on the whole table, and ``kinds`` says which feature a
row belongs to. In the application's database, ``application_table`` and ``namespaces`` keep namespaces apart.

An event's *own row* is the one without a step. It has the event's state, and its expiry applies to all the others.
"""
