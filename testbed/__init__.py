"""Servers, clients and helpers that tests and benchmarks share. This package imports neither of them."""
