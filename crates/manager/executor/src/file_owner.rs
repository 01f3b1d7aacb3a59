//! Decides whether an operation on this manager may still commit the files of its deployment.

use std::sync::Arc;

use conclave_store::{ClaimedExecution, Store};
use conclave_workdirs::{Owner, Writer};
use futures::future::BoxFuture;

/// The authority under which an operation runs on this manager.
enum Authority {
    /// This manager owns the execution in the claim's epoch.
    Execution(Box<ClaimedExecution>),
    /// This node runs the task with this token hash. The task survives a change of the execution's owner.
    RemoteTask(String),
}

struct OperationWriter {
    store: Store,
    authority: Authority,
}

/// Returns the owner for workflow code, or for an agent step, of an execution that this manager has claimed.
pub(crate) fn of_execution(store: &Store, claim: &ClaimedExecution) -> Owner {
    owner(store, Authority::Execution(Box::new(claim.clone())), takeover(claim))
}

/// Returns the owner for an operation that has a remote task.
pub(crate) fn of_remote_task(store: &Store, claim: Option<&ClaimedExecution>, token_hash: String) -> Owner {
    owner(store, Authority::RemoteTask(token_hash), claim.and_then(takeover))
}

fn takeover(claim: &ClaimedExecution) -> Option<String> {
    (claim.owner_epoch > 1).then(|| format!("{} {}", claim.id, claim.owner_epoch))
}

fn owner(store: &Store, authority: Authority, takeover: Option<String>) -> Owner {
    let store = store.clone();
    let writer = Arc::new(OperationWriter { store, authority });
    Owner { writer, takeover }
}

impl Writer for OperationWriter {
    fn is_current(&self) -> BoxFuture<'_, Result<bool, String>> {
        Box::pin(async {
            let confirmed = match &self.authority {
                Authority::Execution(claim) => self.store.execution_confirm_owned(claim).await,
                Authority::RemoteTask(hash) => self.store.remote_task_confirm_open(hash).await,
            };
            confirmed.map_err(|error| error.to_string())
        })
    }
}
