//! The workload of `conclave drill --workflows`: deployments in the drill's own tenant that run `probe.sh` repeatedly.

mod api;

use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::NodeRecord;
use conclave_runtime::{Shutdown, ShutdownTrigger};
use conclave_status::Objective;
use futures::future::try_join_all;
use http::Method;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::client::Client;
use api::{TenantApi, retry};

const TENANT: &str = "conclave-drill";
const BLUEPRINT: &str = "conclave-drill-probe";
/// The cluster chooses the node of each operation, so several deployments make it likely that a fault hits one.
const DEPLOYMENTS_PER_NODE: usize = 2;
const OPERATION_SECONDS: u32 = 3;

/// The measurements of one execution.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProbeResult {
    starts: usize,
    lost_files: usize,
}

impl ProbeResult {
    fn from_log(log: &[Value]) -> Self {
        let count = |text: &str| {
            let messages = log.iter().filter_map(|line| line["message"].as_str());
            messages.filter(|message| message.contains(text)).count()
        };
        Self {
            starts: count("drill: operation started"),
            lost_files: count("drill: lost file"),
        }
    }
}

/// Returns the objectives of the workload. No fault of a drill stops a worker, so no operation may repeat.
pub(crate) fn judge(results: &[ProbeResult]) -> [Objective; 2] {
    let objective = |name: &str, count: usize| Objective {
        name: name.to_owned(),
        limit: 0.0,
        measured: count as f64,
        passed: count == 0,
    };
    let repeated = results.iter().map(|result| result.starts.saturating_sub(1)).sum();
    let lost = results.iter().map(|result| result.lost_files).sum();
    [
        objective("repeated_operations", repeated),
        objective("lost_files", lost),
    ]
}

struct Deployment {
    id: String,
    next_operation: AtomicU32,
}

pub(crate) struct Workload {
    api: TenantApi,
    deployments: Vec<Deployment>,
}

impl Workload {
    /// Obtains an API token. The caller must call [`Self::remove`] afterwards.
    pub(crate) async fn connect(client: &Client, own: &NodeRecord, nodes: &[NodeRecord]) -> Result<Self> {
        let managers = client.managers(nodes, own.ports.internal)?;
        let token = client.create_token(own).await?;
        let deployment = |number| Deployment {
            id: format!("{BLUEPRINT}-{number}"),
            next_operation: AtomicU32::new(0),
        };
        Ok(Self {
            api: TenantApi::new(managers, token),
            deployments: (1..=nodes.len() * DEPLOYMENTS_PER_NODE).map(deployment).collect(),
        })
    }

    /// Creates the tenant and its deployments, in place of any that a killed drill has left.
    pub(crate) async fn create(&self) -> Result<()> {
        self.delete_tenant().await?;
        self.api
            .create(Method::POST, &format!("tenants/{TENANT}"), "{}".into())
            .await?;
        let archive = pack_blueprint().context("failed to pack the blueprint")?;
        self.api
            .create(Method::PUT, &format!("blueprints/{BLUEPRINT}"), archive.into())
            .await?;
        for deployment in &self.deployments {
            let path = format!("deployments/{}", deployment.id);
            let body = json!({"blueprint_id": BLUEPRINT}).to_string();
            self.api.create(Method::PUT, &path, body.into()).await?;
        }
        Ok(())
    }

    /// Deletes the tenant and revokes the token.
    pub(crate) async fn remove(&self) -> Result<()> {
        let deleted = self.delete_tenant().await;
        let revoked = self.api.revoke_token().await;
        deleted
            .and(revoked)
            .with_context(|| format!("failed to clean up the tenant {TENANT}"))
    }

    /// Deletes only the drill's own resources. The API refuses to delete a tenant that has others, or members.
    async fn delete_tenant(&self) -> Result<()> {
        let tenant = format!("tenants/{TENANT}");
        if !self.api.exists(&tenant).await? {
            return Ok(());
        }
        let deployments = format!("deployments?blueprint_id={BLUEPRINT}&tenant_name={TENANT}&_include=id");
        for deployment in self.api.list(&deployments).await? {
            let id = deployment["id"].as_str().context("a deployment has no ID")?;
            retry(|| self.delete_deployment(id)).await?;
        }
        self.api.delete(&format!("blueprints/{BLUEPRINT}")).await?;
        self.api.delete(&tenant).await
    }

    /// Cancels a deployment's executions and deletes it. This fails until the executions have ended.
    async fn delete_deployment(&self, id: &str) -> Result<()> {
        let path = format!("deployments/{id}");
        if !self.api.exists(&path).await? {
            return Ok(());
        }
        let active = format!("executions?deployment_id={id}&status=pending&status=started&status=queued");
        for execution in self.api.list(&active).await? {
            let execution = execution["id"].as_str().context("an execution has no ID")?;
            self.api
                .post(&format!("executions/{execution}"), &json!({"action": "cancel"}))
                .await?;
        }
        self.api.delete(&path).await
    }

    /// Starts `fault` once every deployment has started an operation, and keeps the deployments busy until it returns.
    /// A workflow that fails does not abort the fault, so its error is returned beside the fault's output.
    pub(crate) async fn run_during<T>(
        &self,
        fault: impl Future<Output = Result<T>>,
    ) -> Result<(T, Result<Vec<ProbeResult>>)> {
        let mut executions = Vec::new();
        for deployment in &self.deployments {
            executions.push(self.start(deployment, OPERATION_SECONDS).await?);
        }
        for execution in &executions {
            self.wait_for_operation(*execution).await?;
        }
        let trigger = ShutdownTrigger::new();
        let recovered = trigger.signal();
        let mut loops = Vec::new();
        for (deployment, execution) in self.deployments.iter().zip(executions) {
            loops.push(self.repeat_until(deployment, execution, &recovered));
        }
        let fault = async {
            let output = fault.await;
            trigger.fire();
            output
        };
        let (output, results) = tokio::join!(fault, try_join_all(loops));
        Ok((output?, results.map(|results| results.concat())))
    }

    async fn repeat_until(
        &self,
        deployment: &Deployment,
        first: Uuid,
        recovered: &Shutdown,
    ) -> Result<Vec<ProbeResult>> {
        let mut results = vec![self.finish(first).await?];
        while !recovered.is_requested() {
            let execution = self.start(deployment, OPERATION_SECONDS).await?;
            results.push(self.finish(execution).await?);
        }
        // One more operation checks the file of the last one that ran during the fault.
        let check = self.start(deployment, 0).await?;
        results.push(self.finish(check).await?);
        Ok(results)
    }

    async fn start(&self, deployment: &Deployment, seconds: u32) -> Result<Uuid> {
        let id = Uuid::now_v7();
        let number = deployment.next_operation.fetch_add(1, Ordering::Relaxed);
        let body = json!({
            "id": id,
            "deployment_id": deployment.id,
            "workflow_id": "execute_operation",
            "parameters": {"operation": "drill.probe", "operation_kwargs": {"number": number, "seconds": seconds}},
        });
        // A retry is rejected if an attempt whose response was lost has created the execution.
        if let Err(error) = self.api.post("executions", &body).await
            && !self.api.exists(&format!("executions/{id}")).await?
        {
            return Err(error);
        }
        Ok(id)
    }

    /// Waits until an execution's operation has started. Fails at once if the execution fails before that.
    async fn wait_for_operation(&self, id: Uuid) -> Result<()> {
        let poll = || async {
            if self.read_ended_execution(id).await.is_ok() {
                return Ok(true);
            }
            self.read_log(id).await.map(|_| false)
        };
        let has_ended = retry(poll).await?;
        if has_ended {
            self.finish(id).await?;
        }
        Ok(())
    }

    /// Waits until an execution has succeeded.
    async fn finish(&self, id: Uuid) -> Result<ProbeResult> {
        let execution = retry(|| self.read_ended_execution(id)).await?;
        ensure!(
            execution["status"] == "terminated",
            "a workflow did not succeed: {execution}"
        );
        retry(|| self.read_log(id)).await
    }

    async fn read_ended_execution(&self, id: Uuid) -> Result<Value> {
        let execution = self.api.get(&format!("executions/{id}?_include=status,error")).await?;
        let has_ended = matches!(
            execution["status"].as_str(),
            Some("terminated" | "failed" | "cancelled")
        );
        ensure!(has_ended, "a workflow did not end in time: {execution}");
        Ok(execution)
    }

    /// Returns an execution's measurements so far. This fails until its operation has started.
    async fn read_log(&self, id: Uuid) -> Result<ProbeResult> {
        let log = self
            .api
            .list(&format!("events?execution_id={id}&_sort=reported_timestamp"))
            .await?;
        let result = ProbeResult::from_log(&log);
        let last_message = log.last().and_then(|line| line["message"].as_str()).unwrap_or("none");
        ensure!(
            result.starts > 0,
            "an operation did not start; last event: {last_message}"
        );
        Ok(result)
    }
}

fn pack_blueprint() -> std::io::Result<Vec<u8>> {
    let directory = tempfile::tempdir()?;
    std::fs::write(directory.path().join("blueprint.yaml"), include_str!("blueprint.yaml"))?;
    std::fs::write(directory.path().join("probe.sh"), include_str!("probe.sh"))?;
    conclave_archive::pack_tar_gz(directory.path(), BLUEPRINT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_reports_repeated_operations_and_missing_or_truncated_files() {
        let directory = tempfile::tempdir().unwrap();
        let run = |number: &str| -> Vec<Value> {
            let output = std::process::Command::new("bash")
                .args(["-c", include_str!("probe.sh")])
                .envs([("number", number), ("seconds", "0")])
                .current_dir(directory.path())
                .output();
            let text = String::from_utf8(output.unwrap().stdout).unwrap();
            text.lines().map(|line| json!({"message": line})).collect()
        };
        let measure = |log: &[Value]| judge(&[ProbeResult::from_log(log)]).map(|objective| objective.measured);
        assert_eq!(measure(&run("0")), [0.0, 0.0]);
        assert_eq!(measure(&[run("1"), run("1")].concat()), [1.0, 0.0]);
        std::fs::remove_file(directory.path().join("probe-0")).unwrap();
        std::fs::write(directory.path().join("probe-1"), "started ").unwrap();
        assert_eq!(measure(&run("2")), [0.0, 2.0]);
        assert_eq!(measure(&run("3")), [0.0, 0.0]);
    }
}
