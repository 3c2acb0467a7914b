"""Servers, clients and helpers that tests, soaks and benchmarks share. This package imports none of them."""
