"""Gives a forked executor random numbers of its own, as a new process would have.

A generator does not show whether it has got a seed. So the seeding is watched while the application is imported.
"""

import copy
import gc
from functools import wraps
from typing import Any, Final
from weakref import WeakValueDictionary

from postroom.base.system.import_hooks import after_import
from postroom.base.system.libraries import imported

_is_watching = False

_unseeded: Final[WeakValueDictionary[int, Any]] = WeakValueDictionary()
"""The instances of ``random.Random`` that have no seed, by their ids."""
_numpy_entropy: Final[set[int]] = set()
"""What NumPy has drawn in place of a seed, since the last search for its generators."""
_unseeded_in_numpy: Final[list[Any]] = []
"""The bit generators that were made from such entropy."""


def start_watching() -> None:
    global _is_watching
    _is_watching = True
    after_import("random", _watch_random)
    after_import("numpy.random", _watch_numpy)


def stop_watching() -> None:
    global _is_watching
    _is_watching = False


def _watch_random(random: Any) -> None:
    original_seed, original_setstate = random.Random.seed, random.Random.setstate

    @wraps(original_seed)
    def seed(self: Any, a: Any = None, version: int = 2) -> None:
        original_seed(self, a, version)
        if _is_watching and a is None:
            _unseeded[id(self)] = self
        elif _is_watching:
            _unseeded.pop(id(self), None)

    @wraps(original_setstate)
    def setstate(self: Any, state: Any) -> None:
        original_setstate(self, state)
        if _is_watching:
            _unseeded.pop(id(self), None)

    random.Random.seed, random.Random.setstate = seed, setstate


def _watch_numpy(numpy_random: Any) -> None:
    """Wraps the function from which a ``SeedSequence`` gets its entropy. NumPy's classes cannot be patched."""
    original = getattr(numpy_random.bit_generator, "randbits", None)
    if original is None:
        return

    def randbits(count: int) -> int:
        entropy: int = original(count)
        if _is_watching:
            _numpy_entropy.add(entropy)
        return entropy

    numpy_random.bit_generator.randbits = randbits


def prepare_fork() -> str:
    """Finds NumPy's generators without a seed. Returns why a fork is unsafe, or "" if it is safe.

    Such a generator that has left its first state may have been used, but may also have been given a saved state. It
    can therefore be neither reseeded nor shared."""
    if _numpy_entropy and (numpy_random := imported("numpy.random")) is not None:
        generators = [each for each in gc.get_objects() if issubclass(type(each), numpy_random.BitGenerator)]
        _unseeded_in_numpy.extend(filter(_lacks_seed, generators))
        _numpy_entropy.clear()
    if all(map(_is_in_first_state, _unseeded_in_numpy)):
        return ""
    return "its import uses a random generator of NumPy that has no seed"


def _lacks_seed(generator: Any) -> bool:
    entropy = getattr(generator.seed_seq, "entropy", None)
    return isinstance(entropy, int) and entropy in _numpy_entropy


def _is_in_first_state(generator: Any) -> bool:
    if generator.seed_seq is None:  # ``RandomState.seed`` has been called since the search.
        return False
    return bool(copy.copy(generator).random_raw() == type(generator)(generator.seed_seq).random_raw())


def reseed() -> None:
    """Reseeds the global generators of NumPy and PyTorch, and those that the import has created without a seed.
    Python reseeds its own global generator."""
    if (random := imported("random")) is not None:
        for generator in list(_unseeded.values()):
            random.Random.seed(generator)
    if (numpy_random := imported("numpy.random")) is not None:
        numpy_random.seed()
        for generator in filter(_is_in_first_state, _unseeded_in_numpy):
            generator.__setstate__(type(generator)().__getstate__())  # ``state`` lacks what ``spawn`` derives from.
    if (torch := imported("torch")) is not None:
        torch.default_generator.seed()
