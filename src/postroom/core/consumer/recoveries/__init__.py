"""A queue's *recovery* decides what becomes of an event whose executor or consumer may have died while it ran.

``consumer.recovery`` has the interface. ``isolation`` runs the event again, alone if it is a suspect.
``at_most_once`` records each start, and leaves the decision to the handler, as Celery needs.
``factory`` chooses one.
"""
