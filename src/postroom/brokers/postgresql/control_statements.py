"""The SQL for the limits and pauses that are set at run time (see ``tables/controls.py``).

A transaction only inserts its change into ``control_changes``, which locks nothing. A deferred trigger moves the row
to ``controls`` during the commit, under a lock, so that versions follow the order of commits.
"""

from typing import Final

from postroom.brokers.tables.controls import BY_VERSION, COLUMNS, ON_CONFLICT, RESTORED_RETENTION, ControlStatements

# With ``key = ANY``, a plan that was made for a small table reads all the controls of the queue.
_OF_KEYS: Final = "SELECT found.* FROM unnest($2::text[]) wanted, LATERAL ({select} AND key = wanted OFFSET 0) found"

CONTROL_STATEMENTS: Final = ControlStatements("postroom.controls", "$", _OF_KEYS)


def newest_version(queue: str) -> str:
    """Returns SQL for the highest version among the controls of a queue, or 0."""
    versions = f"SELECT version FROM postroom.controls WHERE queue = {queue} AND {BY_VERSION}"  # noqa: S608
    return f"coalesce(({versions} ORDER BY version DESC LIMIT 1), 0)"


def request(changes: str) -> str:
    """Returns the statement that requests changes. ``changes`` is the placeholder for their columns as JSON."""
    return f"INSERT INTO postroom.control_changes (changes) SELECT CAST(CAST({changes} AS text) AS json)"


# The function is stored in the database: a change needs a new step in ``schema.UPGRADES``.
_FUNCTION: Final = f"""
CREATE OR REPLACE FUNCTION postroom.change_controls() RETURNS trigger LANGUAGE plpgsql
SET enable_seqscan = off SET enable_sort = off AS $function$
DECLARE
    change json;
    moment bigint;
BEGIN
    DELETE FROM postroom.control_changes WHERE id = NEW.id;
    PERFORM pg_advisory_xact_lock(TG_RELID::int, 0);
    FOR change IN SELECT json_array_elements(NEW.changes) LOOP
        moment := extract(epoch FROM clock_timestamp()) * 1000000;
        INSERT INTO postroom.controls ({COLUMNS})
        VALUES (change->>0, change->>1, change->>2, (change->>3)::float8, change->>4, (change->>5)::float8,
                greatest(moment, {newest_version("change->>0")} + 1)){ON_CONFLICT};
    END LOOP;
    -- With an older snapshot, the cleanup could fail the commit.
    IF current_setting('transaction_isolation') = 'read committed' THEN
        DELETE FROM postroom.controls
        WHERE value IS NULL AND version < moment - {RESTORED_RETENTION} AND (queue = change->>0) IS TRUE;
    END IF;
    RETURN NULL;
END
$function$"""  # noqa: S608

CREATE: Final = (
    """
CREATE TABLE IF NOT EXISTS postroom.controls (
    version bigint NOT NULL,
    changed_at float8 NOT NULL,
    value float8,
    queue text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    setting text COLLATE "C" NOT NULL,
    fields text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue, key, setting)
)""",
    *CONTROL_STATEMENTS.create_indexes,
    """
CREATE UNLOGGED TABLE IF NOT EXISTS postroom.control_changes (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    changes json NOT NULL
)""",
    _FUNCTION,
    "DROP TRIGGER IF EXISTS at_commit ON postroom.control_changes",
    """
CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON postroom.control_changes DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION postroom.change_controls()""",
)
