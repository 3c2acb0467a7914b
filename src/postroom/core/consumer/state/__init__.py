"""What a consumer knows about the events that it holds. These modules only keep records, and do no I/O."""
