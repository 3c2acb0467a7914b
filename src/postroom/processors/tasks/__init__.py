"""Runs Django's tasks in Postroom's queues. To use it, add ``"postroom.processors.tasks"`` to INSTALLED_APPS, and set

TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend"}}
"""

from .backend import EagerBackend, PostroomBackend

__all__ = ["EagerBackend", "PostroomBackend"]
