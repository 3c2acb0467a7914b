"""Writes what a deployment needs. ``plan`` collects the facts, from which a module for each program makes its
files."""
