-- Changes of the primary, as the new one has seen them.
CREATE TABLE switches (
    at          timestamptz PRIMARY KEY,    -- when writes began to wait
    pause_ms    integer NOT NULL,
    former      text NOT NULL,
    node        text NOT NULL,
    is_planned  boolean NOT NULL,
    epoch       bigint NOT NULL
);

CREATE VIEW api_switches AS SELECT s.*, to_jsonb(s) AS object FROM switches s;
