"""What jobs and flows share: their definition, through which a call becomes a message, and a message a call."""
