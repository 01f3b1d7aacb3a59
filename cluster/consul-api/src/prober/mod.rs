//! Runs the HTTP and TCP checks of this node's services (docs/reference/consul.md#services-and-checks).
//!
//! The prober is a reconciler: it runs the checks that the replicated catalog lists for this node, including after a
//! restart. A result is written to the Raft log when it changes the check's status, but not when only the output
//! differs.

mod probe;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::consul::{CatalogNode, CheckDefinition, CheckKind, CheckStatus, ConsulCommand};
use conclave_cluster_state::{Command, Interest};
use conclave_consensus::Consensus;
use conclave_net::{NetError, NodeIdentity, ProbeClient};
use conclave_runtime::{Shutdown, Tasks};

use probe::Probe;

/// Timeout for committing a result. After a failure, the next run reports its result instead.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the checks of one node.
pub(crate) struct Prober {
    consensus: Consensus,
    client: ProbeClient,
    tasks: Tasks,
}

/// A running probe task.
struct RunningProbe {
    definition: CheckDefinition,
    tasks: Tasks,
}

impl Prober {
    pub(crate) fn new(consensus: Consensus, identity: &NodeIdentity, tasks: &Tasks) -> Result<Self, NetError> {
        Ok(Self {
            consensus,
            client: ProbeClient::new(identity.ca_bundle.clone())?,
            tasks: tasks.clone(),
        })
    }

    pub(crate) async fn run(self, shutdown: Shutdown) {
        let mut state = self.consensus.subscribe(Interest::Catalog);
        let mut running: HashMap<Arc<str>, RunningProbe> = HashMap::new();
        let mut previous: Option<Arc<CatalogNode>> = None;
        loop {
            let current = {
                let state = state.borrow_and_update();
                let me = state.nodes().get(&self.consensus.me());
                me.and_then(|me| state.consul().services().node(&me.name).cloned())
            };
            let unchanged = match (&previous, &current) {
                (Some(previous), Some(current)) => Arc::ptr_eq(previous, current),
                (None, None) => true,
                _ => false,
            };
            if !unchanged {
                self.reconcile(current.as_ref(), &mut running);
                previous = current;
            }
            if !matches!(shutdown.run_until(state.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    fn reconcile(&self, node: Option<&Arc<CatalogNode>>, running: &mut HashMap<Arc<str>, RunningProbe>) {
        let desired: HashMap<Arc<str>, CheckDefinition> = node
            .into_iter()
            .flat_map(|node| node.checks.values())
            .filter(|check| matches!(check.definition.kind, CheckKind::Http { .. } | CheckKind::Tcp { .. }))
            .map(|check| (Arc::clone(&check.id), check.definition.clone()))
            .collect();
        running.retain(|id, probe| {
            let keep = desired.get(id) == Some(&probe.definition);
            if !keep {
                probe.tasks.request_stop();
            }
            keep
        });
        for (id, definition) in desired {
            if running.contains_key(&id) {
                continue;
            }
            let Some(node) = node.map(|node| Arc::clone(&node.name)) else {
                continue;
            };
            let tasks = self.tasks.child("probe");
            let probe = Probe::new(&definition, self.client.clone());
            let work = probe_loop(self.consensus.clone(), node, Arc::clone(&id), probe, tasks.shutdown());
            tasks.spawn("probe", work);
            running.insert(id, RunningProbe { definition, tasks });
        }
    }
}

/// Runs a probe periodically until shutdown. The first run has a random delay, so that the probes do not all start at
/// the same time.
async fn probe_loop(consensus: Consensus, node: Arc<str>, id: Arc<str>, probe: Probe, shutdown: Shutdown) {
    let initial_delay = rand::random_range(Duration::ZERO..=probe.interval().min(Duration::from_secs(1)));
    if !shutdown.sleep(initial_delay).await {
        return;
    }
    loop {
        let Some((status, output)) = shutdown.run_until(probe.run()).await else {
            return;
        };
        record_result(&consensus, &node, &id, status, output).await;
        if !shutdown.sleep(probe.interval()).await {
            return;
        }
    }
}

async fn record_result(consensus: &Consensus, node: &Arc<str>, id: &Arc<str>, status: CheckStatus, output: String) {
    let recorded = {
        let state = consensus.state();
        let state = state.borrow();
        let node = state.consul().services().node(node);
        node.and_then(|node| node.checks.get(id))
            .map(|check| (check.status, check.output.is_empty()))
    };
    // The first output is always recorded, because it shows that the probe has run.
    let Some((old_status, has_no_output)) = recorded else {
        return;
    };
    if old_status == status && !has_no_output {
        return;
    }
    let command = ConsulCommand::UpdateCheck {
        node: node.to_string(),
        check: id.to_string(),
        status,
        output,
    };
    if let Err(error) = consensus
        .propose_within(Command::Consul(command), PROPOSE_TIMEOUT)
        .await
    {
        tracing::debug!(%error, check = %id, "failed to record a check result; the next result will be recorded");
    }
}
