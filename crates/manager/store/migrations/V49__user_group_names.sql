-- User groups are found by name regardless of case.
CREATE INDEX user_groups_lower_name ON user_groups (lower(name));
