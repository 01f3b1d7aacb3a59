//! Decides whether a reader may see a series, from its name `DEPLOYMENT.NODE.INSTANCE.METRIC`. This module does no I/O.
//!
//! The IDs of deployments and nodes can contain dots, so one name can begin with the IDs of several deployments.

use std::collections::HashMap;

use conclave_store::SeriesOwner;

/// Returns each ID that the deployment of a series could have.
pub(super) fn candidate_ids(series: &str) -> impl Iterator<Item = &str> {
    series.match_indices('.').map(|(end, _)| &series[..end])
}

pub(super) struct SeriesVisibility(HashMap<String, SeriesOwner>);

impl SeriesVisibility {
    pub(super) fn new(owners: Vec<SeriesOwner>) -> Self {
        let by_id = owners.into_iter().map(|owner| (owner.deployment.clone(), owner));
        Self(by_id.collect())
    }

    /// The series of a deleted deployment is hidden, because that deployment may have been private.
    pub(super) fn is_visible(&self, series: &str) -> bool {
        let mut owners: Vec<&SeriesOwner> = candidate_ids(series).filter_map(|id| self.0.get(id)).collect();
        // No deployment has the node if an update has removed it.
        if owners.iter().any(|owner| has_node_of(owner, series)) {
            owners.retain(|owner| has_node_of(owner, series));
        }
        !owners.is_empty() && owners.iter().all(|owner| owner.is_visible && may_be_own(owner, series))
    }
}

/// Returns `false` for a series that a deleted private deployment with the same ID may have left.
fn may_be_own(owner: &SeriesOwner, series: &str) -> bool {
    let names_instance = |id: &String| series.contains(&format!(".{id}."));
    owner
        .only_instances
        .as_ref()
        .is_none_or(|ids| ids.iter().any(names_instance))
}

fn has_node_of(owner: &SeriesOwner, series: &str) -> bool {
    let after_deployment = &series[owner.deployment.len() + 1..];
    candidate_ids(after_deployment).any(|id| owner.nodes.iter().any(|node| node == id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_follows_its_deployment_even_if_ids_contain_dots() {
        let owner = |deployment: &str, node: &str, is_visible| SeriesOwner {
            deployment: deployment.into(),
            nodes: vec![node.into()],
            is_visible,
            only_instances: None,
        };
        let visibility = SeriesVisibility::new(vec![
            owner("shop", "host", true),
            owner("shop.pay", "host", false),
            SeriesOwner {
                only_instances: Some(vec!["host_new".into()]),
                ..owner("reused", "host", true)
            },
            owner("bank", "host", false),
            owner("bank.web", "host", true),
            owner("bank.host", "host_1", true),
        ]);
        for (series, is_visible) in [
            ("shop.host.host_1.cpu", true),
            ("shop.removed.removed_1.cpu", true),
            ("shop.pay.host.host_1.cpu", false),
            ("shop.pay.removed.removed_1.cpu", false),
            ("bank.web.host.host_1.cpu", true),
            ("bank.host.host_1.cpu", false),
            ("reused.host.host_new.cpu", true),
            ("reused.host.host_old.cpu", false),
            ("deleted.host.host_1.cpu", false),
            ("", false),
        ] {
            assert_eq!(visibility.is_visible(series), is_visible, "{series}");
        }
    }
}
