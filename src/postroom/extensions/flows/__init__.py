"""Flows: durable workflows. Each finished step is checkpointed, so an interrupted flow resumes after it.

A flow is an event. Its worker replays the function from the top, and finished steps return their checkpoints from the
table ``results``. To wait, the function is unwound, and the event is either delayed, or acknowledged and published
again later. ``run`` implements this, and ``steps`` runs the steps that are separate events.
"""
