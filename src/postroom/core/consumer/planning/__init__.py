"""Decides how each queue runs: in which pool, beside which others, and how many of its events at a time.

Begin with ``planner.plan_queues``. It calculates the ``bounds``, and returns a ``plan``. All of this is pure. The
rest of the consumer follows the plan, and does not ask which API it serves.
"""
