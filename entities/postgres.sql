-- The tables of `PostgresStore`, for a migration. The store creates them itself if its role may do so.
--
-- The role of a host needs USAGE on the schema, and SELECT, INSERT, UPDATE and DELETE on the tables.
-- For listing and export, USAGE and SELECT suffice.

CREATE TABLE distribute_entities_format (version bigint NOT NULL);
INSERT INTO distribute_entities_format VALUES (1);

CREATE TABLE distribute_entities_rows (
    kind text COLLATE "C", name text COLLATE "C", version bigint NOT NULL, value bytea NOT NULL,
    PRIMARY KEY (kind, name)
);

CREATE TABLE distribute_entities_states (
    kind text COLLATE "C", key bytea, shard integer NOT NULL, epoch bigint NOT NULL, sequence bigint NOT NULL, state bytea,
    PRIMARY KEY (kind, key)
) WITH (fillfactor = 80);

CREATE TABLE distribute_entities_timers (
    kind text COLLATE "C", key bytea, shard integer NOT NULL, due bigint NOT NULL,
    PRIMARY KEY (key, kind)
);
CREATE INDEX distribute_entities_timers_by_time ON distribute_entities_timers (due, key);
CREATE INDEX distribute_entities_timers_by_kind ON distribute_entities_timers ((kind || ''), (due + 0), key);

CREATE TABLE distribute_entities_records (
    kind text COLLATE "C", name text COLLATE "C", shard integer NOT NULL, value bytea NOT NULL,
    PRIMARY KEY (kind, name)
);
