"""Soaks, which cause faults under load and check the promises. README.md explains them."""
