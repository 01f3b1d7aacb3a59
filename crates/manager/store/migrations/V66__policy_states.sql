-- The policies that users have paused (docs/applications/policies.md).
CREATE TABLE policy_pauses (
    deployment_row_id   bigint NOT NULL REFERENCES deployments (row_id) ON DELETE CASCADE,
    group_name          text NOT NULL,
    policy              text NOT NULL,
    paused_by           text NOT NULL,
    PRIMARY KEY (deployment_row_id, group_name, policy)
);

-- The last round of the auto-heal decision.
CREATE TABLE health.heal_rounds (
    singleton   boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    epoch       bigint NOT NULL DEFAULT 0,  -- Every write of a decision compares and increases it.
    round       bigint NOT NULL DEFAULT 0,
    manager     text NOT NULL DEFAULT '',
    unix_time   float8 NOT NULL DEFAULT 0,
    clock       jsonb NOT NULL DEFAULT '{}'
);
INSERT INTO health.heal_rounds DEFAULT VALUES;

-- The decision of each host_failure policy for each of its hosts.
CREATE TABLE health.heal_records (
    deployment_row_id       bigint NOT NULL REFERENCES deployments (row_id) ON DELETE CASCADE,
    group_name              text NOT NULL,
    policy                  text NOT NULL,
    host                    text NOT NULL,
    record                  jsonb NOT NULL,
    executions              uuid[] NOT NULL DEFAULT '{}',   -- The executions of the last heal.
    is_release_requested    boolean NOT NULL DEFAULT false,
    PRIMARY KEY (deployment_row_id, group_name, policy, host)
);

-- Returns a number that changes when a deployment's policies may have changed.
CREATE FUNCTION policy_config_hash(d deployments) RETURNS bigint LANGUAGE sql STABLE AS $$
    SELECT jsonb_hash_extended(
        jsonb_build_array(d.groups, d.inputs, d.tenant_name, d.id, d.created_by), d.blueprint_row_id) $$;

-- The error of a policy that is invalid, or whose trigger has failed. It applies while the hash is current.
CREATE TABLE health.policy_errors (
    deployment_row_id   bigint NOT NULL REFERENCES deployments (row_id) ON DELETE CASCADE,
    group_name          text NOT NULL,
    policy              text NOT NULL,
    config_hash         bigint NOT NULL,
    error               text NOT NULL,
    PRIMARY KEY (deployment_row_id, group_name, policy)
);
