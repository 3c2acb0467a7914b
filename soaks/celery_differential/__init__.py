"""Runs the same generated programs on Celery's prefork worker and on Postroom, and compares what happens.

Held if each difference is a row of "What differs" in docs/migrate/celery.md, and each task has exactly one final
state on Postroom.

    soak                the entry point
    programs            what a seed draws
    play, client, app   run it on one of the two workers
    journal             what they record
    checker             compares the records, and checks the final states
    allowed             the differences that the manual names
"""
