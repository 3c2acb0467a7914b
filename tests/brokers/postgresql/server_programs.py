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
"""A script that uses up 20,000 transaction ids, one for each subtransaction."""


def run_program(program: str, *arguments: str, stdin: str = "") -> str:
    """Runs one of the server's programs, and returns its output."""
    folder = programs()
    assert folder is not None
    result = subprocess.run([folder / program, *arguments], input=stdin, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout
