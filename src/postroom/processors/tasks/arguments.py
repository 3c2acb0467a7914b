"""Gives a task copies of its arguments, so that its changes reach neither its result nor a later attempt."""

from collections.abc import Sequence
from copy import copy
from typing import Any

from django.tasks import TaskContext, TaskResult


def arguments_for_call(result: TaskResult[Any, Any]) -> tuple[Sequence[Any], dict[str, Any]]:
    """Returns the positional arguments, after the context if the task takes one, and the keywords."""
    args = _copy_json(result.args) if result.args else []
    kwargs = _copy_json(result.kwargs) if result.kwargs else {}
    if not result.task.takes_context:
        return args, kwargs
    own_result = copy(result)  # The context leads to the arguments too.
    object.__setattr__(own_result, "args", args)
    object.__setattr__(own_result, "kwargs", kwargs)
    return [TaskContext(task_result=own_result), *args], kwargs


def call_with_copies(task: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Calls the task with copies of the arguments, and returns its return value."""
    if task.takes_context:
        own_args, own_kwargs = arguments_for_call(args[0].task_result)
        return task.call(*own_args, **own_kwargs)
    return task.call(*_copy_json(list(args)), **_copy_json(kwargs))


def _copy_json(value: Any) -> Any:
    if type(value) is dict:
        return {key: _copy_json(item) for key, item in value.items()}
    if type(value) is list:
        return [_copy_json(item) for item in value]
    return value
