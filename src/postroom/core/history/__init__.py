"""The history of attempts: consumers write it with a ``Recorder``, and everything else reads a ``HistoryStore``."""
