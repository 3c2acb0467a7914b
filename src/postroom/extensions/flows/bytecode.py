"""Describes code that has no name by which a checkpoint could refer to it: a lambda, a loop, or a sleep's place."""

import dis
import sys
from collections.abc import Callable, Iterator
from functools import lru_cache
from types import CodeType, FrameType
from typing import Final
from zlib import crc32

type ReadConstants = Callable[[CodeType], list[object]]

_LOADS: Final = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")


@lru_cache(1000)
def vocabulary(code: CodeType, read_constants: ReadConstants) -> str:
    """Returns the names and constants in a lambda. Unlike its bytecode, they are the same in every Python version."""
    words: set[object] = set(code.co_freevars)
    for nested_code in walk_code(code):
        words.update(nested_code.co_names)
        for constant in read_constants(nested_code):
            values = constant if isinstance(constant, tuple | frozenset) else (constant,)
            for value in values:
                if type(value) in (str, bytes, int, float, bool):
                    words.add((value, type(value).__name__))
    return " ".join(sorted(map(repr, words)))


def written_constants(code: CodeType) -> list[object]:
    """Returns the constants that the code uses, without those that the compiler has added."""
    constants = []
    added = []
    for constant in loaded_constants(code):
        if constant is any or constant is all:
            added += [True, False]  # The compiler inlines these calls, with both of their results.
        elif isinstance(constant, slice):
            constants += [constant.start, constant.stop, constant.step]
        elif isinstance(constant, bool) and constant in added:
            added.remove(constant)
        else:
            constants.append(constant)
    return constants


def loaded_constants(code: CodeType, loads: tuple[str, ...] = _LOADS) -> list[object]:
    return [instruction.argval for instruction in dis.get_instructions(code) if instruction.opname in loads]


@lru_cache(1000)
def digest_of_instructions(code: CodeType) -> str:
    """Returns a digest that ignores the values of constants, although small ones are part of the bytecode."""
    instructions = [
        None if instruction.opname in _LOADS else (instruction.opcode, instruction.arg)
        for instruction in dis.get_instructions(code)
    ]
    return f"{crc32(repr(instructions).encode()):x}"


def walk_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code(constant)


def loop_values() -> list[object]:
    """Returns the values of the variables that the loops around the caller assign, in all the calling functions."""
    values = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if not frame.f_globals.get("__name__", "").startswith("postroom."):
            variables = frame.f_locals
            names = _assigned_in_loops(frame.f_code, frame.f_lasti)
            values += [variables[name] for name in names if name in variables]
        frame = frame.f_back
    return values


@lru_cache(1000)
def _assigned_in_loops(code: CodeType, offset: int) -> frozenset[str]:
    """Returns the variables that are assigned in the loops around an instruction. A loop ends in a backward jump.
    The jumps of ``await`` and those that return from an ``except`` block have another name."""
    instructions = list(dis.get_instructions(code))
    loops = [
        range(instruction.argval, instruction.offset)
        for instruction in instructions
        if instruction.opname == "JUMP_BACKWARD" and instruction.argval <= offset < instruction.offset
    ]
    names: set[str] = set()
    for instruction in instructions:
        is_store = instruction.opname.startswith(("STORE_FAST", "STORE_DEREF"))
        if is_store and any(instruction.offset in loop for loop in loops):
            stored = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
            names.update(stored[:1] if instruction.opname == "STORE_FAST_LOAD_FAST" else stored)
    return frozenset(names)
