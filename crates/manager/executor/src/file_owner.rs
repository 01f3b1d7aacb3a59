//! Decides whether an operation on this manager may still commit the files of its deployment.

use std::sync::Arc;

use conclave_auth::secret_hash;
use conclave_store::{ClaimedExecution, Store};
use conclave_workdirs::{Owner, Writer};
use futures::future::BoxFuture;

/// The authority under which an operation runs on this manager.
enum Authority {
    /// This manager owns the execution in the claim's epoch.
    Execution(Box<ClaimedExecution>),
    /// This manager has taken the task with this token hash. The task survives a change of the execution's owner.
    RemoteTask(String),
}

struct OperationWriter {
    store: Store,
    authority: Authority,
}

/// Returns the owner for an operation, or for workflow code, of an execution that this manager has claimed.
pub(crate) fn of_execution(store: &Store, claim: &ClaimedExecution) -> Owner {
    let takeover = (claim.owner_epoch > 1).then(|| format!("{} {}", claim.id, claim.owner_epoch));
    owner(store, Authority::Execution(Box::new(claim.clone())), takeover)
}

/// Returns the owner for an operation that this manager runs for another one.
pub(crate) fn of_remote_task(store: &Store, token: &str) -> Owner {
    owner(store, Authority::RemoteTask(secret_hash(token)), None)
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
