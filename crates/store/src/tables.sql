-- Version 1 of the record store. Times are milliseconds of the cluster's log time.
CREATE TABLE tenure_records (
    -- Rows with the same bare key are neighbours, for searches.
    position  bigint,
    -- The hash of the scope. Null for the keys of jobs and reservations, which no list shows.
    scope     bigint,
    -- The record file that the row came from. Lists follow this order.
    file      bigint,
    -- When the result expires, or else the row.
    due       bigint,
    expires   bigint,
    namespace integer,
    bucket    smallint NOT NULL,
    -- The hash of namespace, scope and key. The mark of a bucket has the bucket as its only byte.
    name      bytea NOT NULL,
    -- What decides between run, replay and mismatch. In a mark: how far its bucket is complete.
    slot      bytea NOT NULL,
    record    bytea,
    result    bytea,
    PRIMARY KEY (name, bucket)
) WITH (autovacuum_vacuum_scale_factor = 0.05);
CREATE INDEX tenure_records_position ON tenure_records (position, namespace);
CREATE INDEX tenure_records_file ON tenure_records (namespace, file) WHERE scope IS NOT NULL;
CREATE INDEX tenure_records_scope ON tenure_records (scope, namespace, file) WHERE scope IS NOT NULL;
CREATE INDEX tenure_records_due ON tenure_records (due);

CREATE TABLE IF NOT EXISTS tenure_version (version integer PRIMARY KEY);
INSERT INTO tenure_version VALUES (1) ON CONFLICT DO NOTHING;
