//! Checks the cluster's permissions for settings that expose secrets.

use anyhow::{Context, Result, ensure};
use conclave_auth::{Permission, Principal};
use conclave_config::NodeConfig;

use super::{Check, Verdict};

/// Returns nothing if the database cannot be read, which the status reports.
pub(super) async fn deployment_files(config: &NodeConfig) -> Option<Check> {
    let read = async {
        let identity = crate::check_config(config)?.context("the node is not initialized")?;
        let store = crate::open_store(config, &identity)?;
        anyhow::Ok(Principal::of_user(&store, &"admin".into()).await?)
    };
    let admin = read
        .await
        .inspect_err(|error| tracing::debug!(%error, "failed to read the permissions"));
    Some(Check::from_result("permissions", Verdict::Warning, check(&admin.ok()?)))
}

fn check(admin: &Principal) -> Result<String> {
    let permission = Permission::DeploymentFilesGet;
    for role in ["viewer", "operations"] {
        ensure!(
            !admin.role_has_permission(role, permission),
            "the role {role} can download the files of deployments, which may contain hidden secrets: run \
             `cfy permissions disallow --role {role} --permission {permission}`"
        );
    }
    Ok("only roles that can run code download the files of deployments".into())
}

#[cfg(test)]
mod tests {
    use conclave_store::UserRow;
    use serde_json::{Value, json};

    use super::*;

    fn check_with(permission_changes: Value) -> Result<String> {
        let user = UserRow {
            id: 0,
            username: "admin".into(),
            password_hash: String::new(),
            roles: Vec::new(),
            active: true,
            failed_login_addresses: Vec::new(),
            tenants: Default::default(),
            permission_changes,
        };
        check(&Principal { user, execution: None })
    }

    #[test]
    fn an_upgraded_cluster_whose_viewers_can_download_files_gets_a_warning() {
        check_with(json!({})).unwrap();
        let warning = check_with(json!({"deployment_files_get": {"viewer": true}})).unwrap_err();
        assert!(
            warning
                .to_string()
                .contains("disallow --role viewer --permission deployment_files_get")
        );
    }
}
