"""Runs PostgreSQL's own programs."""

import subprocess

from testbed.postgres import programs

TRANSACTIONS = """
CREATE TEMP TABLE numbers (number int);
DO $$ BEGIN
    FOR number IN 1..20000 LOOP
        BEGIN INSERT INTO numbers VALUES (number); EXCEPTION WHEN division_by_zero THEN NULL; END;
    END LOOP;
END $$
"""
"""Each is a subtransaction with a number of its own."""


def run_program(program: str, *arguments: str, stdin: str = "") -> str:
    """Runs one of the server's programs, and returns its output."""
    folder = programs()
    assert folder is not None
    done = subprocess.run([folder / program, *arguments], input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout
