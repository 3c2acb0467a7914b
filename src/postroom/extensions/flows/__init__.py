"""Flows: functions of several steps. A finished step is remembered, so a flow that was interrupted goes on after it.

A flow is an event. Its worker runs the function from the top, and finished steps return what is remembered
(``postroom.extensions.results``). When the function has to wait, it is left, and the event is put back with a delay,
or acknowledged and published again later. ``run`` does that; ``steps`` runs the steps that are events of their own.
"""
