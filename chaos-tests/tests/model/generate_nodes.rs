//! Generates the features and the nodes of a scenario's blueprints.

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::scenario::{Blueprint, Connection, Feature, Line, Node, NodeKind, Operation, Property, Scenario, VERSIONS};

const FEATURES: [(Feature, f64); 5] = [
    (Feature::DerivedParent, 0.2),
    (Feature::DerivedName, 0.3),
    (Feature::OptionalInputs, 0.25),
    (Feature::RuntimeOnlyEvaluation, 0.15),
    (Feature::Disposable, 0.1),
];
/// The features that change how a blueprint is written, but not which operations its workflows run.
const NOTATIONS: [Feature; 4] = [
    Feature::ImportedTypes,
    Feature::TargetOperations,
    Feature::ExplicitPlugin,
    Feature::DefaultSchedule,
];
const OPTIONAL_OPERATIONS: [(Operation, f64); 6] = [
    (Operation::Configure, 0.25),
    (Operation::Postconfigure, 0.25),
    (Operation::Stop, 0.5),
    (Operation::Update, 0.5),
    (Operation::Heal, 0.3),
    (Operation::CheckStatus, 0.5),
];

pub fn generate(random: &mut StdRng) -> Scenario {
    let mut lines = Vec::new();
    for (feature, probability) in FEATURES {
        if random.random_bool(probability) {
            lines.push(Line::Feature(feature));
        }
    }
    let has_shared = random.random_bool(0.35);
    let has_component = random.random_bool(0.25);
    if has_shared && random.random_bool(0.4) {
        lines.push(Line::Feature(Feature::OnDemand));
    }

    let mut app = Vec::new();
    if has_shared {
        add_node(random, &mut app, Blueprint::App, NodeKind::SharedResource);
    }
    add_services(random, &mut app, Blueprint::App, 2);
    if has_component {
        add_node(random, &mut app, Blueprint::App, NodeKind::Component);
    }
    add_services(random, &mut app, Blueprint::App, 2);
    lines.extend(app.into_iter().map(Line::Node));

    for (blueprint, is_used) in [(Blueprint::Shared, has_shared), (Blueprint::Child, has_component)] {
        if is_used {
            let mut nodes = Vec::new();
            add_services(random, &mut nodes, blueprint, 2);
            lines.extend(nodes.into_iter().map(Line::Node));
        }
    }
    Scenario { lines }
}

/// Writes the same blueprints with other parts of the language. A property still changes with the same updates.
pub fn vary_notation(random: &mut StdRng, scenario: &mut Scenario) {
    for line in &mut scenario.lines {
        if let Line::Node(node) = line {
            node.property = *alternatives(node.property).choose(random).unwrap();
        }
    }
    for feature in NOTATIONS {
        if random.random_bool(0.25) {
            scenario.lines.insert(0, Line::Feature(feature));
        }
    }
}

fn alternatives(property: Property) -> Vec<Property> {
    let others = match property {
        Property::Constant => vec![Property::EnvironmentCapability, Property::SystemValue],
        Property::Version => vec![Property::DataTypeDefault],
        Property::Input => vec![Property::Secret, Property::DataTypeField],
        Property::DerivedInput => vec![Property::InputEntry],
        Property::StringFunction => vec![Property::MergedEntry, Property::NestedStringFunctions],
        _ => Vec::new(),
    };
    [vec![property], others].concat()
}

fn add_services(random: &mut StdRng, nodes: &mut Vec<Node>, blueprint: Blueprint, at_most: u8) {
    for _ in 0..random.random_range(1..=at_most) {
        let kind = match random.random_bool(0.25) {
            true => NodeKind::Host,
            false => NodeKind::Service,
        };
        add_node(random, nodes, blueprint, kind);
    }
}

/// Adds a node that refers only to earlier ones, so that the relationships form no cycle.
fn add_node(random: &mut StdRng, earlier: &mut Vec<Node>, blueprint: Blueprint, kind: NodeKind) {
    let prefix = &blueprint.id(0)[..1];
    let containers = Vec::from_iter(earlier.iter().filter(|node| node.kind.has_resource()));
    let is_contained = kind != NodeKind::Host && random.random_bool(0.5);
    let container = containers.choose(random).filter(|_| is_contained);
    let container = container.map(|node| node.name.clone());

    let mut connections = Vec::new();
    for target in earlier.iter() {
        let probability = if target.kind.has_resource() { 0.35 } else { 0.7 };
        if container.as_ref() != Some(&target.name) && kind.has_resource() && random.random_bool(probability) {
            connections.push(Connection {
                target: target.name.clone(),
                absent_in: some_versions(random, 0.25),
            });
        }
    }

    let mut operations = Vec::new();
    for (operation, probability) in OPTIONAL_OPERATIONS {
        if kind.has_resource() && random.random_bool(probability) {
            operations.push(operation);
        }
    }

    // An update cannot change the members of a scaling group.
    let is_grouped = container.is_none() && kind.has_resource() && random.random_bool(0.25);
    let is_permanent = is_grouped || earlier.is_empty() && kind.has_resource();
    let has_shared = earlier.iter().any(|node| node.kind == NodeKind::SharedResource);
    let node = Node {
        name: format!("{prefix}{}", earlier.len()),
        blueprint,
        kind,
        property: property(random, container.is_some(), has_shared),
        container,
        connections,
        operations,
        extra_instances: u8::from(kind.has_resource() && random.random_bool(0.15)),
        is_grouped,
        absent_in: some_versions(random, if is_permanent { 0.0 } else { 0.4 }),
    };
    earlier.push(node);
}

fn some_versions(random: &mut StdRng, probability: f64) -> Vec<u8> {
    match random.random_bool(probability) {
        true => vec![random.random_range(0..VERSIONS)],
        false => Vec::new(),
    }
}

fn property(random: &mut StdRng, is_contained: bool, has_shared: bool) -> Property {
    let mut choices = vec![
        Property::Constant,
        Property::Constant,
        Property::Version,
        Property::Version,
        Property::Input,
        Property::DerivedInput,
        Property::StringFunction,
        Property::Label,
        Property::OwnAttribute,
    ];
    if is_contained {
        choices.push(Property::ContainerAttribute);
    }
    if has_shared {
        choices.push(Property::SharedCapability);
    }
    *choices.choose(random).unwrap()
}
