//! The states of policies as users see and change them.

use conclave_model::{DeploymentId, DeploymentPolicy, PolicyAction, TenantName};

use crate::connection::decode;
use crate::deployments::lock_deployment;
use crate::users::authority::Bookkeeping;
use crate::{PolicyDeployment, Store, StoreError, WritableResource};

const POLICY: &str = "(deployment_row_id, group_name, policy) = ($1, $2, $3)";

impl Store {
    /// Returns the policies of a deployment, sorted by group and name.
    pub async fn policy_states(
        &self,
        tenant: &TenantName,
        deployment: &DeploymentId,
    ) -> Result<Vec<DeploymentPolicy>, StoreError> {
        let sql = "SELECT jsonb_build_object('group', p.group_name, 'name', p.policy, 'type', coalesce(p.type, ''),
                'state', p.state, 'reason', p.reason,
                'hosts', ARRAY(SELECT r.record || jsonb_build_object('id', r.host,
                        'execution_id', (SELECT id FROM executions WHERE id = r.executions[1]))
                    FROM health.heal_records r
                    WHERE (r.deployment_row_id, r.group_name, r.policy) = (d.row_id, p.group_name, p.policy)
                    ORDER BY r.host))
            FROM deployments d JOIN policy_states p ON p.deployment_row_id = d.row_id
            WHERE d.tenant_name = $1 AND d.id = $2 ORDER BY p.group_name, p.policy";
        let rows = self.client().await?.read(sql, &[&tenant, &deployment]).await?;
        rows.iter().map(decode).collect()
    }

    /// Pauses, resumes or releases a policy. No firing of a policy commits after its pause.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment no longer exists.
    pub async fn policy_change(
        &self,
        target: &WritableResource<DeploymentId>,
        policy: &DeploymentPolicy,
        action: PolicyAction,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let row = lock_deployment(&transaction, target.tenant(), target.id()).await?;
        let DeploymentPolicy { group, name, .. } = policy;
        if action == PolicyAction::Pause {
            let pause = "INSERT INTO policy_pauses VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING";
            transaction
                .write(pause, &[&row, group, name, &target.reader().user])
                .await?;
            return transaction.commit().await;
        }
        let resume = format!("DELETE FROM policy_pauses WHERE {POLICY}");
        let was_paused = transaction.write(&resume, &[&row, group, name]).await? > 0;
        if action == PolicyAction::Release && !was_paused {
            let release = format!(
                "UPDATE health.heal_records SET is_release_requested = true
                WHERE {POLICY} AND record ->> 'state' IN ('held', 'backoff')"
            );
            transaction.write(&release, &[&row, group, name]).await?;
        }
        transaction.commit().await
    }

    /// Stores the error of a policy. The next firing, or a change of the deployment's policies, clears it.
    pub async fn policy_error_set(
        &self,
        deployment: &PolicyDeployment,
        group: &str,
        policy: &str,
        error: &str,
    ) -> Result<(), StoreError> {
        let sql = "INSERT INTO health.policy_errors SELECT row_id, $2, $3, $4, $5 FROM deployments
            WHERE row_id = $1 FOR KEY SHARE
            ON CONFLICT (deployment_row_id, group_name, policy) DO UPDATE SET config_hash = $4, error = $5";
        // The error may quote a tenant's file, and PostgreSQL cannot store NUL characters.
        let error = error.replace('\0', "");
        let client = self.writer(&Bookkeeping).await?;
        let PolicyDeployment {
            row_id, config_hash, ..
        } = deployment;
        client
            .write(sql, &[row_id, &group, &policy, config_hash, &error])
            .await
            .map(drop)
    }
}
