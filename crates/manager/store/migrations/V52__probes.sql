-- The managers' probe commits, which also track the clock (docs/operations/health.md). The table has its own schema
-- because snapshots must not contain it.
CREATE SCHEMA health;

CREATE TABLE health.probes (
    singleton       boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    commits         bigint NOT NULL DEFAULT 0,
    latest          timestamptz,                -- The latest time that the clock has shown since the last repair.
    horizon         timestamptz,                -- Follows the clock, but only by a few seconds with each probe.
    lagging_probes  integer NOT NULL DEFAULT 0  -- The consecutive probes in which the horizon has not reached the clock.
);
INSERT INTO health.probes DEFAULT VALUES;

-- The time by which data is deleted for its age. It ignores a jump of the clock until that has lasted for hours.
CREATE FUNCTION health.trusted_now() RETURNS timestamptz LANGUAGE sql STABLE AS
    $$ SELECT least(now(), (SELECT horizon + interval '1 minute' FROM health.probes)) $$;
