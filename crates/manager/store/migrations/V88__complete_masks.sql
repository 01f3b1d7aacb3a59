-- The deployments for which `used_secrets` has every value that has reached them. `deployments.has_complete_mask` gives
-- that guarantee only for hidden and private values, and not for the passwords of agents from version 0.5.
CREATE TABLE complete_masks (
    deployment_row_id bigint PRIMARY KEY REFERENCES deployments ON DELETE CASCADE
);

-- An earlier migration gave these roles of an upgraded cluster the files of deployments, which contain secrets.
DELETE FROM permission_changes WHERE permission = 'deployment_files_get' AND role IN ('operations', 'viewer');
