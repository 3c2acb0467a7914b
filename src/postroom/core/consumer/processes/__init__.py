"""The consumer's side of its executors: starts and reaps their processes, and reads what runs in them."""
