-- What a build must know about a schema that a newer build has migrated (docs/operations/upgrades.md).
CREATE SCHEMA upgrades;

CREATE TABLE upgrades.state (
    singleton       boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    finalized       integer NOT NULL,   -- The final migrations up to this cluster version have run. No older build may start.
    views           integer NOT NULL    -- The newest build that has defined the views. An older one leaves them alone.
);
INSERT INTO upgrades.state (finalized, views) VALUES (4, 4);
