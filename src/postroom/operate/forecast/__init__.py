"""``postroom check deploy``: what this code will do with the stored work. It runs no job, and writes nothing."""
