"""Flows: durable workflows. Each finished step is checkpointed, so an interrupted flow resumes after it.

A flow is started by an event. Its handler replays the function from the top, and finished steps return their
checkpoints from the table ``results``. To wait, the function is unwound and the event is acknowledged. A later event
with the same id, a *wake-up*, resumes the flow.

``machine`` decides which event may run a flow, and ``store`` carries out its decisions. ``execution`` is one replay
of the function, and ``run`` is its public face. ``history`` matches calls to checkpoints. ``steps`` publishes the
steps that are separate events, ``step_handler`` runs them, and ``signals`` delivers notifications, timeouts and
cancellations.
"""
