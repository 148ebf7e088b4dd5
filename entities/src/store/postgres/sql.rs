//! The statements. They need the isolation level `READ COMMITTED`, and lock rows in the order of their names.

/// Without the advisory lock, concurrent creations of one table fail.
pub(super) const TABLES: &str = r#"DO $$ BEGIN
    PERFORM pg_advisory_xact_lock(7235442280523134005);
    CREATE TABLE IF NOT EXISTS distribute_entities_format (version bigint NOT NULL);
    INSERT INTO distribute_entities_format SELECT 1 WHERE NOT EXISTS (SELECT FROM distribute_entities_format);
    CREATE TABLE IF NOT EXISTS distribute_entities_rows (
        kind text COLLATE "C", name text COLLATE "C", version bigint NOT NULL, value bytea NOT NULL,
        PRIMARY KEY (kind, name)
    );
    CREATE TABLE IF NOT EXISTS distribute_entities_states (
        kind text COLLATE "C", key bytea, shard integer NOT NULL, epoch bigint NOT NULL, sequence bigint NOT NULL,
        state bytea,
        PRIMARY KEY (kind, key)
    ) WITH (fillfactor = 80);
    END $$"#;

pub(super) const HAS_TABLES: &str = "SELECT to_regclass('distribute_entities_format') IS NOT NULL";

/// Returns the schema of the tables, unless it is the first one of the search path.
pub(super) const LATER_SCHEMA: &str = "
    SELECT nspname::text FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
    WHERE pg_class.oid = to_regclass('distribute_entities_format') AND nspname <> current_schema()";

pub(super) const FORMAT: &str = "SELECT version FROM distribute_entities_format";

pub(super) const ROWS: &str =
    "SELECT name, version, value FROM distribute_entities_rows WHERE kind = $1 AND name >= $2 AND name < $2 || '~'";

pub(super) const SWAP: &str = r#"
    WITH changes AS (
        SELECT * FROM unnest($2, $3, $4) AS change (name, version, value)
    ), locked AS MATERIALIZED (
        SELECT r.name, c.value FROM distribute_entities_rows r JOIN changes c USING (name, version)
        WHERE r.kind = $1 ORDER BY r.name FOR UPDATE OF r
    ), replaced AS (
        UPDATE distribute_entities_rows r SET version = r.version + 1, value = l.value FROM locked l
        WHERE r.kind = $1 AND r.name = l.name AND l.value IS NOT NULL
    ), deleted AS (
        DELETE FROM distribute_entities_rows r USING locked l WHERE r.kind = $1 AND r.name = l.name AND l.value IS NULL
    ), created AS (
        INSERT INTO distribute_entities_rows
        SELECT $1, name, 1, value FROM changes WHERE version = 0 AND value IS NOT NULL ORDER BY name COLLATE "C"
        ON CONFLICT DO NOTHING RETURNING name
    )
    SELECT name FROM locked UNION ALL SELECT name FROM created"#;

macro_rules! load {
    ($columns:literal) => {
        concat!("SELECT ", $columns, "
    FROM (
        SELECT at, key, state, sum(octet_length(state)) OVER (ORDER BY at) - coalesce(octet_length(state), 0) AS earlier
        FROM unnest($2) WITH ORDINALITY AS wanted (key, at)
        LEFT JOIN LATERAL (
            SELECT state FROM distribute_entities_states s WHERE s.kind = $1 AND s.key = wanted.key LIMIT 1
        ) found ON true
    ) states WHERE coalesce(earlier, 0) < $3 ORDER BY at")
    };
}

pub(super) const LOAD: &str = load!("state");

pub(super) const LOAD_TIMED: &str =
    load!("state, (SELECT due FROM distribute_entities_timers t WHERE t.kind = $1 AND t.key = states.key)");

/// `FOR SHARE` makes a claim wait for this write, and this write for a claim. With a weaker lock, the new owner could
/// load the state before the write commits.
pub(super) const SAVE: &str = "
    WITH owned AS MATERIALIZED (
        SELECT name, version AS epoch FROM distribute_entities_rows WHERE kind = $1 AND name = ANY ($2)
        ORDER BY name FOR SHARE
    ), passed AS MATERIALIZED (
        SELECT * FROM unnest($2, $3, $4, $5, $6, $7) WITH ORDINALITY AS w (name, key, shard, epoch, sequence, state, at)
        WHERE ((name, epoch) IN (SELECT name, epoch FROM owned)) IS TRUE
    ), saved AS (
        INSERT INTO distribute_entities_states AS s
        SELECT DISTINCT ON (key) $1, key, shard, epoch, sequence, state FROM passed ORDER BY key, sequence DESC
        ON CONFLICT (kind, key) DO UPDATE SET epoch = excluded.epoch, sequence = excluded.sequence, state = excluded.state
        WHERE s.epoch <> excluded.epoch OR s.sequence < excluded.sequence
    )
    SELECT at FROM passed";

/// Like [`SAVE`], with the rule of `CheckedWrite::may_replace`. The kind is a column of `passed`, because the
/// planner would read all keys of a constant kind that its statistics lack. Returns the positions of the writes that are
/// not fenced, and of the saved ones. A write without a key only needs its epoch.
macro_rules! save_checked {
    (saves_repetitions = $saves_repetitions:literal $(, $further_changes:expr)*) => {
        concat!("
    WITH owned AS MATERIALIZED (
        SELECT name, version AS epoch FROM distribute_entities_rows WHERE kind = $1 AND name = ANY ($2)
        ORDER BY name FOR SHARE
    ), passed AS MATERIALIZED (
        SELECT $1 AS kind, * FROM unnest($2, $3, $4, $5, $6, $7, $8)
            WITH ORDINALITY AS w (name, key, shard, epoch, sequence, state, expected, at)
        WHERE ((name, epoch) IN (SELECT name, epoch FROM owned)) IS TRUE ORDER BY key
    ), replaced AS (
        UPDATE distribute_entities_states s SET epoch = p.epoch, sequence = p.sequence, state = p.state FROM passed p
        WHERE s.kind = p.kind AND s.key = p.key AND p.expected IS NOT NULL
            AND CASE WHEN s.epoch = p.epoch AND s.sequence >= p.sequence THEN s.sequence = p.sequence AND ", $saves_repetitions, "
                     ELSE substr(sha256(s.state), 1, 16) = p.expected END
        RETURNING p.at
    ), created AS (
        INSERT INTO distribute_entities_states AS s
        SELECT kind, key, shard, epoch, sequence, state FROM passed WHERE expected IS NULL AND key IS NOT NULL
        ON CONFLICT (kind, key) DO UPDATE SET epoch = excluded.epoch, sequence = excluded.sequence, state = excluded.state
        WHERE CASE WHEN s.epoch = excluded.epoch AND s.sequence >= excluded.sequence
                   THEN s.sequence = excluded.sequence AND ", $saves_repetitions, "
                   ELSE s.state IS NULL END
        RETURNING key
    ), saved AS (
        TABLE replaced UNION ALL SELECT at FROM passed WHERE expected IS NULL AND (key IS NULL OR key IN (TABLE created))
    )", $($further_changes,)* " SELECT ARRAY (SELECT at FROM passed), ARRAY (TABLE saved)")
    };
}

pub(super) const SAVE_CHECKED: &str = save_checked!(saves_repetitions = true);

/// `$9` has the time of each write. 0 removes it, and -1 keeps it.
macro_rules! change_timers {
    () => {
        ", timers AS MATERIALIZED (
        SELECT kind, key, shard, ($9)[at] AS due FROM passed WHERE (at IN (TABLE saved)) IS TRUE
    ), scheduled AS (
        INSERT INTO distribute_entities_timers AS t SELECT * FROM timers WHERE due > 0
        ON CONFLICT (key, kind) DO UPDATE SET due = excluded.due WHERE t.due <> excluded.due
    ), removed AS (
        DELETE FROM distribute_entities_timers WHERE kind = $1 AND key = ANY (ARRAY (SELECT key FROM timers WHERE due = 0))
    )"
    };
}

pub(super) const SAVE_TIMED: &str = save_checked!(saves_repetitions = true, change_timers!());

/// `$10` has the position of the write of each record.
macro_rules! add_records {
    () => {
        ", added AS (
        INSERT INTO distribute_entities_records
        SELECT $1, name, shard, value FROM unnest($10, $11, $12, $13) AS r (at, name, shard, value)
        WHERE (at IN (TABLE saved)) IS TRUE ON CONFLICT DO NOTHING
    )"
    };
}

/// A repetition must add no records, so it is a conflict here. [`REPETITIONS`] then recognizes it.
pub(super) const SAVE_RECORDS: &str = save_checked!(saves_repetitions = false, add_records!());

pub(super) const SAVE_TIMED_RECORDS: &str = save_checked!(saves_repetitions = false, change_timers!(), add_records!());

/// Returns the positions of the writes that are stored. It writes, so that its commit waits for the standby.
pub(super) const REPETITIONS: &str = "
    WITH writes AS MATERIALIZED (
        SELECT $1 AS kind, * FROM unnest($2, $3, $4) WITH ORDINALITY AS w (key, epoch, sequence, at) ORDER BY key
    )
    UPDATE distribute_entities_states s SET sequence = w.sequence FROM writes w
    WHERE s.kind = w.kind AND s.key = w.key AND s.epoch = w.epoch AND s.sequence = w.sequence RETURNING w.at";

pub(super) const RECORD_TABLE: &str = r#"DO $$ BEGIN
    PERFORM pg_advisory_xact_lock(7235442280523134005);
    PERFORM set_config('search_path', relnamespace::regnamespace::text, true)
        FROM pg_class WHERE oid = 'distribute_entities_format'::regclass;
    CREATE TABLE IF NOT EXISTS distribute_entities_records (
        kind text COLLATE "C", name text COLLATE "C", shard integer NOT NULL, value bytea NOT NULL,
        PRIMARY KEY (kind, name)
    );
    END $$"#;

pub(super) const HAS_RECORD_TABLE: &str = "SELECT to_regclass('distribute_entities_records') IS NOT NULL";

pub(super) const RECORDS: &str = "
    SELECT shard, name, value FROM (
        SELECT *, sum(octet_length(value)) OVER (ORDER BY name) - octet_length(value) AS earlier FROM (
            SELECT * FROM distribute_entities_records
            WHERE kind = $1 AND name >= $2 AND name < $3 AND (shard = ANY ($4)) IS TRUE ORDER BY name LIMIT $5
        ) page
    ) sized WHERE earlier < $6 ORDER BY name";

/// Returns the positions of the removals that are not fenced. The subquery makes the planner look up each name.
pub(super) const REMOVE_RECORDS: &str = "
    WITH owned AS MATERIALIZED (
        SELECT name, version AS epoch FROM distribute_entities_rows WHERE kind = $1 AND name = ANY ($2)
        ORDER BY name FOR SHARE
    ), passed AS MATERIALIZED (
        SELECT * FROM unnest($2, $3, $4) WITH ORDINALITY AS r (shard_row, epoch, name, at)
        WHERE ((shard_row, epoch) IN (TABLE owned)) IS TRUE
    ), removed AS (
        DELETE FROM distribute_entities_records WHERE ctid = ANY (ARRAY (
            SELECT (SELECT ctid FROM distribute_entities_records r WHERE r.kind = $1 AND r.name = p.name) FROM passed p
        ))
    )
    SELECT at FROM passed";

/// Each statement has only one cheap plan, even without statistics: the index by kind has expressions that only
/// [`TIMERS_OF_KIND`] uses. [`TIMERS`] uses the index by time, until a table has the other one.
pub(super) const TIMER_TABLE: &str = r#"DO $$ BEGIN
    PERFORM pg_advisory_xact_lock(7235442280523134005);
    PERFORM set_config('search_path', relnamespace::regnamespace::text, true)
        FROM pg_class WHERE oid = 'distribute_entities_format'::regclass;
    CREATE TABLE IF NOT EXISTS distribute_entities_timers (
        kind text COLLATE "C", key bytea, shard integer NOT NULL, due bigint NOT NULL,
        PRIMARY KEY (key, kind)
    );
    CREATE INDEX IF NOT EXISTS distribute_entities_timers_by_time ON distribute_entities_timers (due, key);
    CREATE INDEX IF NOT EXISTS distribute_entities_timers_by_kind ON distribute_entities_timers ((kind || ''), (due + 0), key);
    END $$"#;

/// For a table of version 0.1.2. It blocks no saves, and cannot run in a transaction.
pub(super) const KIND_INDEX: &str = "CREATE INDEX CONCURRENTLY IF NOT EXISTS distribute_entities_timers_by_kind \
    ON distribute_entities_timers ((kind || ''), (due + 0), key)";

pub(super) const DROP_KIND_INDEX: &str = "DROP INDEX CONCURRENTLY IF EXISTS distribute_entities_timers_by_kind";

/// A concurrent build holds this lock throughout, like a vacuum. The view of its progress hides the builds of other roles.
pub(super) const TIMERS_ARE_MAINTAINED: &str = "
    SELECT count(*) > 0 FROM pg_locks
    WHERE relation = to_regclass('distribute_entities_timers') AND mode = 'ShareUpdateExclusiveLock'
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// Has no row without the index, and false until it is complete.
pub(super) const HAS_KIND_INDEX: &str = "
    SELECT indisvalid FROM pg_index
    WHERE indexrelid = to_regclass('distribute_entities_timers_by_kind') AND indrelid = to_regclass('distribute_entities_timers')";

pub(super) const HAS_TIMER_TABLE: &str = "SELECT to_regclass('distribute_entities_timers') IS NOT NULL";

pub(super) const TIMERS: &str = "
    SELECT key, due FROM distribute_entities_timers
    WHERE (kind = $1 AND shard = ANY ($2)) IS TRUE AND (due, key) > ($3, $4) AND due <= $5 ORDER BY due, key LIMIT $6";

pub(super) const TIMERS_OF_KIND: &str = "
    SELECT key, due FROM distribute_entities_timers
    WHERE kind || '' = $1 AND (shard = ANY ($2)) IS TRUE AND (due + 0, key) > ($3, $4) AND due + 0 <= $5
    ORDER BY due + 0, key LIMIT $6";

pub(super) const KEYS: &str = "
    SELECT key FROM distribute_entities_states WHERE kind = $1 AND key >= $2 AND key < $3 AND state IS NOT NULL
    ORDER BY key LIMIT $4";

/// A key that a save has locked stays. The lock checks the conditions again if a save has just changed the key.
pub(super) const REMOVE_TOMBSTONES: &str = "
    WITH last AS MATERIALIZED (
        SELECT key FROM (
            SELECT key FROM distribute_entities_states WHERE kind = $1 AND key >= $2 AND key < $3 ORDER BY key LIMIT $4
        ) page ORDER BY key DESC LIMIT 1
    ), locked AS MATERIALIZED (
        SELECT ctid FROM distribute_entities_states
        WHERE kind = $1 AND key BETWEEN $2 AND (TABLE last) AND state IS NULL AND epoch < (
            SELECT version FROM distribute_entities_rows WHERE kind = $1 AND name = 'shard/' || lpad(shard::text, 4, '0')
        ) FOR UPDATE SKIP LOCKED
    ), removed AS (
        DELETE FROM distribute_entities_states WHERE ctid = ANY (ARRAY (TABLE locked))
    )
    TABLE last";
