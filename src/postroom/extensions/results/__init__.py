"""The table ``results``. Only this package has statements for it, in one store for each use.

``results.Results`` has what all uses share. The stores are ``outcome_rows``, ``flow_rows``, ``item_rows``,
``celery_rows``, ``chord_rows``, ``output_rows``, ``schedule_rows`` and ``documents``. ``searched_rows``, ``erasing``
and ``cleanup`` work on the whole table, and ``kinds`` says which use a row belongs to.
"""
