//! The causes that name agents. This module does no I/O.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Cause, CauseCode, ClusterStatus};

/// A report must stay small when thousands of agents are cut off.
const MAX_NAMES: usize = 10;

/// The number of some agents, and the names of the first ten.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AgentList {
    /// The number of agents.
    pub count: usize,
    /// Each name has the form `TENANT/AGENT`. The public status omits them.
    pub names: Vec<String>,
}

impl AgentList {
    pub fn new(names: &[String]) -> Self {
        Self {
            count: names.len(),
            names: names.iter().take(MAX_NAMES).cloned().collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn describe(&self) -> String {
        let names = self.names.join(", ");
        match self.count.saturating_sub(self.names.len()) {
            0 => names,
            others => format!("{names} and {others} more"),
        }
    }
}

/// The agents that a node is waiting for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MissingAgents {
    /// The agents that have not connected since a restore.
    pub since_restore: AgentList,
    /// The agents that know only the node that this one replaces.
    pub in_replacement: AgentList,
}

impl MissingAgents {
    pub(crate) fn redact(&mut self) {
        self.since_restore.names.clear();
        self.in_replacement.names.clear();
    }
}

pub(crate) fn agents_not_returned(status: &ClusterStatus) -> Option<Cause> {
    // A hold or a missing claim has its own cause, and may be the reason.
    if status.held || status.unclaimed {
        return None;
    }
    // All nodes see the same database, but one that is not ready has an outdated list.
    let report = status.reports().find(|report| report.ready)?;
    let agents = &report.missing_agents.since_restore;
    let why = format!(
        "{} of the agents have not connected since the restore: {}",
        agents.count,
        agents.describe()
    );
    (!agents.is_empty()).then(|| Cause::new(CauseCode::AgentsNotReturned, "cluster/agents", why, None))
}

/// Returns the cause of a replacement that cannot remove the node `old`.
pub(crate) fn replacement_waits(old: &str, agents: &AgentList) -> Option<Cause> {
    if agents.is_empty() {
        return None;
    }
    let why = format!(
        "it cannot be removed, because these agents know no other node: {}",
        agents.describe()
    );
    let remedy = format!(
        "Start the hosts of these agents, and wait for their next heartbeat. To continue without them, run `conclave \
         cluster remove {old} --strand-agents` on another node."
    );
    Some(Cause {
        remedy,
        ..Cause::new(CauseCode::ReplacementWaitsForAgents, old, why, None)
    })
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::NodeId;
    use serde_json::json;

    use super::*;
    use crate::example::assessed;

    fn agents(count: usize) -> AgentList {
        let names: Vec<String> = (0..count).map(|number| format!("shop/vm{number}")).collect();
        AgentList::new(&names)
    }

    fn cause(status: &ClusterStatus, code: CauseCode) -> Option<&Cause> {
        status.causes.iter().find(|cause| cause.code == code)
    }

    #[test]
    fn agents_that_have_not_returned_are_named_only_to_administrators() {
        let mut status = assessed(3, |status, _| {
            for node in &mut status.nodes {
                node.report.as_mut().unwrap().missing_agents.since_restore = agents(12);
            }
        });
        assert_eq!(status.causes.len(), 1);
        let why = &cause(&status, CauseCode::AgentsNotReturned).unwrap().why;
        assert!(why.starts_with("12 ") && why.ends_with("shop/vm9 and 2 more"), "{why}");
        assert!(!json!(status.clone().redacted()).to_string().contains("shop/"));

        status.unclaimed = true;
        assert_eq!(agents_not_returned(&status), None);
    }

    #[test]
    fn a_waiting_replacement_names_its_agents_and_the_command_that_ends_the_wait() {
        let status = assessed(3, |status, assessment| {
            assessment.data_nodes.holders.remove(&NodeId(2));
            assessment.data_nodes.replacements.insert(NodeId(3), NodeId(2));
            status.nodes[2].report.as_mut().unwrap().missing_agents.in_replacement = agents(1);
        });
        let waiting = cause(&status, CauseCode::ReplacementWaitsForAgents).unwrap();
        assert_eq!(waiting.what, "node2");
        assert!(waiting.why.ends_with(": shop/vm0"), "{}", waiting.why);
        assert!(waiting.remedy.contains("remove node2 --strand-agents"));
        assert!(!json!(status.redacted()).to_string().contains("shop/"));
    }
}
