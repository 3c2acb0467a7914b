"""Lines decide which events of a queue with keys, limits or priorities may start. README.md explains them."""
