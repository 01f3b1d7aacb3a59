-- The log of one instance, among millions of lines. Without the time: equal keys are stored once, so that it costs writers little.
CREATE INDEX events_instance ON events (node_instance_id);
