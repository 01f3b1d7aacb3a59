-- The managers' probe commits, which also track the clock (docs/operations/health.md). The tables have their own schema
-- because snapshots must not contain them.
CREATE SCHEMA health;

-- A probe updates any row that is not locked, so the probes of several nodes do not wait for each other's commits.
CREATE TABLE health.probes (
    slot    integer PRIMARY KEY,
    commits bigint NOT NULL DEFAULT 0
);
INSERT INTO health.probes SELECT generate_series(1, 16);

CREATE TABLE health.clock (
    singleton       boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    probed_at       timestamptz,                    -- The time that the clock showed at the last probe.
    latest          timestamptz,                    -- The latest time that the clock has shown since the last repair.
    horizon         timestamptz,                    -- The time without the clock's recent jumps.
    distrusted_for  interval NOT NULL DEFAULT '0'   -- How long the clock has differed from the horizon.
);
INSERT INTO health.clock DEFAULT VALUES;

-- The time by which data is deleted for its age. It ignores a jump of the clock until that has lasted for hours.
CREATE FUNCTION health.trusted_now() RETURNS timestamptz LANGUAGE sql STABLE AS
    $$ SELECT least(now(), (SELECT horizon + interval '1 minute' FROM health.clock)) $$;
