//! Tests of template expansion, using random topologies.

use std::collections::{BTreeMap, BTreeSet};

use conclave_blueprint::deployment::{DeploymentRequest, NoManagerLookup, deployment_plan};
use conclave_blueprint::modification::{Change, Changes, ModificationInput, modify};
use conclave_blueprint::topology::Instance;
use conclave_blueprint::{ErrorClass, Plan, Text};

use crate::support::ids::SequentialIds;
use proptest::prelude::*;

use crate::support::templates::{Template, plan};

/// Generates templates whose containers and targets come before them.
fn topologies() -> impl Strategy<Value = Vec<Template>> {
    let one = (
        0..4_i64,
        any::<bool>(),
        prop::option::of(any::<prop::sample::Index>()),
        prop::collection::vec(any::<prop::sample::Index>(), 0..3),
    );
    prop::collection::vec(one, 1..7).prop_map(|parts| {
        let mut templates: Vec<Template> = Vec::new();
        for (index, (count, is_host, container, targets)) in parts.into_iter().enumerate() {
            let mut template = Template::new(&format!("n{index}"), count);
            template.is_host = is_host;
            if index > 0 {
                let name = |choice: prop::sample::Index| templates[choice.index(index)].name.clone();
                template.container = container.map(name);
                let targets: BTreeSet<String> = targets.into_iter().map(name).collect();
                template.connected = targets
                    .into_iter()
                    .filter(|target| Some(target) != template.container.as_ref())
                    .collect();
            }
            templates.push(template);
        }
        templates
    })
}

fn deploy(plan: &Plan) -> Vec<Instance> {
    let request = DeploymentRequest::default();
    deployment_plan(plan, &request, &NoManagerLookup, &mut SequentialIds::default())
        .expect("the plan should expand")
        .instances
}

fn by_node(instances: &[Instance]) -> BTreeMap<&str, Vec<&Instance>> {
    let mut by_node: BTreeMap<&str, Vec<&Instance>> = BTreeMap::new();
    for instance in instances {
        by_node.entry(&instance.node_id).or_default().push(instance);
    }
    by_node
}

/// Returns the product of the instance counts along the containment chain.
fn expected_count(name: &str, templates: &[Template]) -> i64 {
    let template = templates
        .iter()
        .find(|template| template.name == name)
        .expect("the template should exist");
    let outer = template
        .container
        .as_ref()
        .map_or(1, |container| expected_count(container, templates));
    template.count * outer
}

proptest! {
    #[test]
    fn instance_count_is_the_product_of_the_container_counts(templates in topologies()) {
        let instances = deploy(&plan(&templates, &[]));
        let by_node = by_node(&instances);
        for template in &templates {
            let count = by_node.get(template.name.as_str()).map_or(0, Vec::len);
            prop_assert_eq!(i64::try_from(count).unwrap(), expected_count(&template.name, &templates));
        }
        let ids: BTreeSet<&Text> = instances.iter().map(|instance| &instance.id).collect();
        prop_assert_eq!(ids.len(), instances.len());
    }

    #[test]
    fn relationships_target_all_instances_or_the_single_container(templates in topologies()) {
        let instances = deploy(&plan(&templates, &[]));
        let by_node = by_node(&instances);
        for template in &templates {
            for instance in by_node.get(template.name.as_str()).into_iter().flatten() {
                let to = |target: &str| instance.relationships.iter().filter(|one| &*one.target_name == target).count();
                if let Some(container) = &template.container {
                    prop_assert_eq!(to(container), 1);
                }
                for target in &template.connected {
                    prop_assert_eq!(to(target), by_node.get(target.as_str()).map_or(0, Vec::len));
                }
                let exists = |id: &Text| instances.iter().any(|other| other.id == *id);
                let known = instance.relationships.iter().all(|one| exists(&one.target_id));
                prop_assert!(known);
            }
        }
    }

    #[test]
    fn host_id_is_the_outermost_host(templates in topologies()) {
        let instances = deploy(&plan(&templates, &[]));
        let find = |id: &Text| instances.iter().find(|instance| instance.id == *id);
        for instance in &instances {
            let mut host = None;
            let mut current = Some(instance);
            while let Some(instance) = current {
                let template = templates.iter().find(|template| *template.name == *instance.node_id).unwrap();
                if template.is_host {
                    host = Some(instance.id.clone());
                }
                current = template.container.as_ref().and_then(|container| {
                    let to = instance.relationships.iter().find(|one| *one.target_name == **container)?;
                    find(&to.target_id)
                });
            }
            prop_assert_eq!(&instance.host_id, &host);
        }
    }

    #[test]
    fn group_members_connect_only_within_their_group_instance(a in 0..4_i64, b in 0..4_i64, count in 0..4_i64) {
        let mut second = Template::new("b", b);
        second.connected = vec!["a".into()];
        let instances = deploy(&plan(&[Template::new("a", a), second], &[("g", vec!["a", "b"], count)]));
        prop_assert_eq!(i64::try_from(instances.len()).unwrap(), count * (a + b));
        let group = |id: &Text| instances.iter().find(|one| one.id == *id).map(|one| one.scaling_groups[0].id.clone());
        for instance in instances.iter().filter(|instance| &*instance.node_id == "b") {
            prop_assert_eq!(i64::try_from(instance.relationships.len()).unwrap(), a);
            for relationship in &instance.relationships {
                prop_assert_eq!(group(&relationship.target_id), group(&instance.id));
            }
        }
    }

    #[test]
    fn scaling_produces_the_same_topology_as_a_new_deployment(
        templates in topologies(),
        which in any::<prop::sample::Index>(),
        wanted in 0..5_u64,
    ) {
        let name = templates[which.index(templates.len())].name.clone();
        let before_plan = plan(&templates, &[]);
        let before = deploy(&before_plan);
        let change = Change { instances: wanted, ..Change::default() };
        let changes = Changes([(name.as_str().into(), change)].into_iter().collect());
        let input = ModificationInput {
            nodes: &before_plan.nodes,
            previous_nodes: &before_plan.nodes,
            scaling_groups: &before_plan.scaling_groups,
            instances: &before,
        };
        // The ID source starts over, so IDs that are in use must be regenerated.
        let modification = modify(&input, &changes, &mut SequentialIds::default()).unwrap();
        let after = modification.instances_after_finish(&before);
        let mut scaled = templates.clone();
        for template in scaled.iter_mut().filter(|template| template.name == name) {
            template.count = i64::try_from(wanted).unwrap();
        }
        let fresh = deploy(&plan(&scaled, &[]));
        let shape = |instances: &[Instance]| -> BTreeMap<String, (usize, usize)> {
            let counts = by_node(instances).into_iter().map(|(node, all)| {
                let relationships = all.iter().map(|instance| instance.relationships.len()).sum();
                (node.to_owned(), (all.len(), relationships))
            });
            counts.collect()
        };
        prop_assert_eq!(shape(&after), shape(&fresh));
        let old: BTreeSet<&Text> = before.iter().map(|instance| &instance.id).collect();
        let kept = after.iter().filter(|instance| old.contains(&instance.id)).count();
        let count_before = u64::try_from(templates[which.index(templates.len())].count).unwrap();
        prop_assert!(wanted < count_before || kept == before.len());
    }
}

#[test]
fn scale_in_respects_include_and_exclude_hints() {
    let plan = plan(&[Template::new("a", 4)], &[]);
    let before = deploy(&plan);
    let id = |index: usize| before[index].id.clone();
    let change = Change {
        instances: 1,
        remove: vec![id(0)],
        keep: vec![id(2)],
    };
    let input = ModificationInput {
        nodes: &plan.nodes,
        previous_nodes: &plan.nodes,
        scaling_groups: &plan.scaling_groups,
        instances: &before,
    };
    let changes = Changes([("a".into(), change)].into_iter().collect());
    let after = modify(&input, &changes, &mut SequentialIds::default())
        .unwrap()
        .instances_after_finish(&before);
    assert_eq!(
        after.iter().map(|instance| instance.id.clone()).collect::<Vec<_>>(),
        [id(2)]
    );
}

#[test]
fn instance_and_relationship_counts_are_limited() {
    let mut templates = vec![Template::new("n0", 5_000)];
    for index in 1..5 {
        let mut template = Template::new(&format!("n{index}"), 5_000);
        template.container = Some(format!("n{}", index - 1));
        templates.push(template);
    }
    let request = DeploymentRequest::default();
    let result = deployment_plan(
        &plan(&templates, &[]),
        &request,
        &NoManagerLookup,
        &mut SequentialIds::default(),
    );
    assert_eq!(result.unwrap_err().class, ErrorClass::Limit);
    let mut second = Template::new("b", 100_000);
    second.connected = vec!["a".into()];
    let result = deployment_plan(
        &plan(&[Template::new("a", 100_000), second], &[]),
        &request,
        &NoManagerLookup,
        &mut SequentialIds::default(),
    );
    assert_eq!(result.unwrap_err().class, ErrorClass::Limit);
}

#[test]
fn containment_cycle_is_rejected() {
    let mut template = Template::new("a", 1);
    template.container = Some("b".into());
    let mut other = Template::new("b", 1);
    other.container = Some("a".into());
    let request = DeploymentRequest::default();
    let result = deployment_plan(
        &plan(&[template, other], &[]),
        &request,
        &NoManagerLookup,
        &mut SequentialIds::default(),
    );
    assert_eq!(result.unwrap_err().code, Some(100));
}

#[test]
fn repeating_id_source_causes_an_error() {
    struct ConstantIds;
    impl conclave_blueprint::topology::IdSource for ConstantIds {
        fn suffix(&mut self) -> String {
            "aaaaaa".into()
        }
    }
    let request = DeploymentRequest::default();
    let result = deployment_plan(
        &plan(&[Template::new("a", 2)], &[]),
        &request,
        &NoManagerLookup,
        &mut ConstantIds,
    );
    assert_eq!(result.unwrap_err().class, ErrorClass::Limit);
}
