"""What is remembered of events: the finished steps of flows, and what events returned."""
