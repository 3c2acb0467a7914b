"""Lets ``postroom erase`` reach the table ``results``, whichever features have written to it."""

from postroom.extend import Erasure, Extension

from .flows.erasing import ErasedFlows
from .results import erasing


class ErasedResults(Extension):
    def erase(self, erasure: Erasure) -> None:
        erasing.erase(erasure, ErasedFlows(erasure))
