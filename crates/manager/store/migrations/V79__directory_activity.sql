-- The sequences of this column and of `directories.versions` count the changes of directories.
ALTER TABLE directories.deletions ADD COLUMN number bigint GENERATED ALWAYS AS IDENTITY;

-- The counters at the start of the last complete garbage collection. They decide only when the next one runs.
CREATE TABLE directories.last_collection (
    singleton   boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    epoch       bigint NOT NULL,
    changes     bigint NOT NULL
);
INSERT INTO directories.last_collection (epoch, changes)
SELECT epoch, last_value FROM directories.state, directories.versions_version_seq;
