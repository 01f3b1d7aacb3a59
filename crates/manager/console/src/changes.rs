//! When something may look different: one question to the record for all open pages of this node, and none while there are none.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use conclave_runtime::{Shutdown, Tasks};
use conclave_store::Store;
use tokio::sync::watch;

use crate::api::text;
use crate::cluster::Cluster;

/// What has been committed is on the screen that much later, at most.
const PERIOD: Duration = Duration::from_millis(125);
/// All nodes are asked how they are at each of so many looks at the record.
const LOOKS: usize = 8;
/// While the database is away nothing is committed, but nodes may change.
const PATIENCE: Duration = Duration::from_secs(1);

/// Tells of changes, of the record and of the nodes.
#[derive(Clone)]
pub(crate) struct Changes {
    sender: watch::Sender<(i64, u64)>,
    /// When this node stops, open pages go to another one.
    pub(crate) stop: Shutdown,
}

impl Changes {
    pub(crate) fn watch(store: Store, cluster: Cluster, tasks: &Tasks) -> Self {
        let (sender, _) = watch::channel((0, 0));
        let (seen, shutdown) = (sender.clone(), tasks.shutdown());
        tasks.spawn("changes for the console", async move {
            let (mut latest, mut looks) = ((0, 0), 0);
            while shutdown.sleep(PERIOD).await {
                if seen.receiver_count() == 0 {
                    continue;
                }
                if let Ok(Ok(revision)) = tokio::time::timeout(PATIENCE, store.revision()).await {
                    latest.0 = revision;
                }
                if looks % LOOKS == 0 {
                    latest.1 = health(&cluster).await;
                }
                looks += 1;
                seen.send_if_modified(|last| std::mem::replace(last, latest) != latest);
            }
        });
        Self {
            sender,
            stop: tasks.shutdown(),
        }
    }

    pub(crate) fn open_pages(&self) -> usize {
        self.sender.receiver_count()
    }

    /// Notices what changes from now on.
    pub(crate) fn subscribe(&self) -> watch::Receiver<(i64, u64)> {
        self.sender.subscribe()
    }
}

/// Another number when the nodes are in another state.
async fn health(cluster: &Cluster) -> u64 {
    let status = cluster.status().await.unwrap_or_default();
    let mut hasher = DefaultHasher::new();
    text(&status["leader"], "name").hash(&mut hasher);
    status["causes"].to_string().hash(&mut hasher);
    for node in status["nodes"].as_array().into_iter().flatten() {
        text(node, "status").hash(&mut hasher);
    }
    hasher.finish()
}
