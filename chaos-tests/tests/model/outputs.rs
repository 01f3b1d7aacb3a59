//! Compares a deployment's outputs with the instances that its updates and scalings have left.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::blueprint::CONSTANT;
use crate::client::Instance;
use crate::run::Run;
use crate::scenario::{Deployment, Feature, NodeKind, Region};
use crate::violation::{Checked, Invariant};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Outputs {
    /// The instances of each node.
    ids: BTreeMap<String, BTreeSet<String>>,
    /// The attributes of each node's instances.
    attributes: BTreeMap<String, BTreeMap<String, IgnoredAny>>,
    consumers: Option<usize>,
    environments: Vec<String>,
}

/// Checks a deployment whose only remaining consumers are the children of its components.
pub async fn check(run: &Run<'_>, deployment: Deployment) -> Checked {
    let id = deployment.id();
    let client = run.observer();
    let request = format!("GET /deployments/{id}/outputs");
    let response = client.require(Invariant::NotOperable, &request, Value::Null).await?;
    let wrong = || Invariant::WrongValue.violated(format!("{id} has the outputs {}", response["outputs"]));
    let Ok(outputs) = Outputs::deserialize(&response["outputs"]) else {
        return wrong();
    };

    let mut instances = client.list::<Instance>().await?;
    instances.retain(|instance| instance.deployment_id == id);
    let expected = BTreeSet::from_iter(instances.iter().map(|instance| &instance.id));
    let listed = BTreeSet::from_iter(outputs.ids.values().flatten());
    let described = BTreeSet::from_iter(outputs.attributes.values().flat_map(BTreeMap::keys));
    let is_component = |instance: &&Instance| run.scenario.node(&instance.node_id).unwrap().kind == NodeKind::Component;
    let children = instances.iter().filter(is_component).count();
    let has_instances = listed == expected && described == expected;
    let has_environments =
        !run.scenario.has(Feature::DerivedParent) || outputs.environments == Region::ALL.map(|_| CONSTANT);
    match has_instances && has_environments && outputs.consumers == Some(children) {
        true => Ok(()),
        false => wrong(),
    }
}
