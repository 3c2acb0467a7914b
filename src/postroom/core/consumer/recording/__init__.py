"""What a consumer records about each attempt: the log, the metrics and the history."""
