"""The history of attempts: consumers write it with a ``HistoryRecorder``, and everything else reads a
``HistoryStore``."""
