"""Recognises a job or a flow whose function has been renamed, and which keeps its name with ``@job("old")``
or states it in ``formerly``."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from postroom.extend import Address, assignments, current, find_assignment, former_addresses
from postroom.extensions.calls.definition import definition_of

from .fingerprint import Details, StepSource
from .functions import exists, location_of


def bare_name(location: str) -> str:
    """Returns the name of the function at a location, without its module and its class."""
    return location.rpartition(":")[2].rpartition(".")[2]


def jobs_among(functions: Iterable[Callable[..., Any]]) -> dict[str, str]:
    """Returns the locations of those functions that are jobs or flows, by their present and former names."""
    return {
        address.job or address.queue: location_of(function)
        for function in functions
        if (job := definition_of(function)) is not None
        for address in (*former_addresses(job.route), Address.of(job.route))
    }


def former_locations(jobs: Mapping[str, str], source: StepSource, details: Details) -> dict[str, str]:
    """Returns where a checkpoint has called those of the ``jobs`` that have been renamed, by their present
    location."""
    locations = {}
    for name, location in jobs.items():
        if name in details.jobs:
            former = details.jobs[name]
        elif bare_name(source.location) == name:
            former = source.location
        elif name in details.names and bare_name(location) not in details.names:
            former = location.removesuffix(bare_name(location)) + name  # ``Run.all`` stores only bare names
        else:
            continue
        if former != location and not exists(former):
            locations[location] = former
    return locations


def is_still_declared(location: str, details: Details) -> bool:
    """Returns whether a job with another function has the name of the one that a checkpoint has called at this
    location."""
    name = next((name for name, stored in details.jobs.items() if stored == location), bare_name(location))
    if any(name == (address.job or address.queue) for address in current().registry.successors):
        return True
    for queue, assignment in assignments().items():
        namesake = assignment if queue == name else assignment.jobs.get(name)
        function = None if namesake is None else getattr(namesake.target, "function", None)
        if function is not None and bare_name(location_of(function)) != bare_name(location):
            return True
    return False


def present_location(location: str) -> str:
    """Returns the location of a parallel step's function. It differs if that is a job without options, which has
    been renamed within its module since the step was published."""
    name = bare_name(location)
    assignment = find_assignment(name) or current().registry.successors.get(Address(name))
    function = None if assignment is None else getattr(assignment.target, "function", None)
    job = definition_of(function)
    if job is None or job.has_own_queue:
        return location
    present = location_of(job.function)
    is_in_same_module = present.partition(":")[0] == location.partition(":")[0]
    return present if is_in_same_module and not exists(location) else location
