-- The row that ties this database to its cluster (docs/operations/database-identity.md). A node also runs this file
-- when it claims a database, which it does before any migration.
CREATE SCHEMA IF NOT EXISTS recovery;

CREATE TABLE IF NOT EXISTS recovery.identity (
    singleton   boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    cluster_id  text NOT NULL,
    lineage     uuid NOT NULL,
    counter     bigint NOT NULL DEFAULT 0,
    -- A node has found that this database went back in time, and no operator has accepted it yet.
    is_outdated boolean NOT NULL DEFAULT false
);
