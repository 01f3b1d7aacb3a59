-- Tells a backlog of due schedules from an outage. The managers update the row only while a schedule is due.
CREATE TABLE health.schedule_backlog (
    singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    -- The managers have polled the due schedules without an outage since this time.
    seen_at   timestamptz NOT NULL DEFAULT 'epoch',
    polled_at timestamptz NOT NULL DEFAULT 'epoch'
);
INSERT INTO health.schedule_backlog DEFAULT VALUES;

-- The managers take the hook events of the tenants in turn.
CREATE INDEX hook_events_tenant ON health.hook_events (tenant_name, position);
