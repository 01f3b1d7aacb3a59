//! Writes the blueprints of a scenario, and states the values that their functions must have.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::scenario::{
    Blueprint, Deployment, Feature, GROUP, Node, NodeKind, Operation, Property, Region, SHARED_SERVICE, Scenario,
    name_of,
};

pub const SCRIPT_NAME: &str = "stand-in.sh";
/// The deployment group of the parents.
pub const ENVIRONMENTS: &str = "environments";
pub const CONSTANT: &str = "constant";
const TYPES_FILE: &str = "own-types.yaml";
const NAMESPACE: &str = "own--";

/// Returns the YAML files of one version of a blueprint, by name.
pub fn render(scenario: &Scenario, blueprint: Blueprint, version: u8) -> BTreeMap<&'static str, String> {
    let writer = Writer { scenario, version };
    let mut nodes = Map::new();
    let mut members = Vec::new();
    for node in scenario.nodes_of(blueprint).filter(|node| writer.includes(node)) {
        nodes.insert(node.name.clone(), writer.node(node));
        if node.is_grouped {
            members.push(&node.name);
        }
    }
    let mut files = BTreeMap::new();
    let mut document = writer.types();
    if scenario.has(Feature::ImportedTypes) {
        files.insert(TYPES_FILE, document.to_string());
        document = json!({
            "tosca_definitions_version": "cloudify_dsl_1_5",
            "imports": ["cloudify/types/types.yaml", format!("{NAMESPACE}{TYPES_FILE}")],
        });
    }
    document["inputs"] = writer.inputs();
    document["labels"] = writer.labels(blueprint);
    document["outputs"] = writer.outputs(nodes.keys());
    document["node_templates"] = json!(nodes);
    document["capabilities"] = json!({"address": {"value": CONSTANT}});
    if !members.is_empty() {
        let minimum = u8::from(blueprint == Blueprint::Shared);
        let counts = json!({"default_instances": 1, "min_instances": minimum});
        document["groups"] = json!({GROUP: {"members": members}});
        document["policies"] =
            json!({"scaling": {"type": "cloudify.policies.scaling", "targets": [GROUP], "properties": counts}});
    }
    if scenario.has(Feature::DerivedName) {
        let name = json!({"concat": ["in-", {"get_input": "region"}]});
        document["deployment_settings"]["display_name"] = name;
    }
    if scenario.has(Feature::DefaultSchedule) {
        let workflow = format!("check{version}");
        document["workflows"][&workflow] = json!("default_workflows.cloudify.plugins.workflows.check_status");
        let schedule = json!({"workflow": workflow, "since": "+5y", "recurrence": "1d"});
        document["deployment_settings"]["default_schedules"][expected_schedule(version)] = schedule;
    }
    files.insert("blueprint.yaml", document.to_string());
    files
}

pub const DEFAULT_SCHEDULE_PREFIX: &str = "daily";

pub fn expected_schedule(version: u8) -> String {
    format!("{DEFAULT_SCHEDULE_PREFIX}{version}")
}

pub fn expected_url(region: Region) -> String {
    format!("https://{}", name_of(region))
}

pub fn expected_name(region: Region) -> String {
    format!("in-{}", name_of(region))
}

/// The facts about an instance from which its property is computed.
pub struct PropertyContext<'a> {
    pub version: u8,
    pub region: Region,
    pub deployment: &'a str,
    pub instance: &'a str,
    pub container: Option<&'a str>,
}

pub fn expected_value(property: Property, context: &PropertyContext<'_>) -> String {
    match property {
        Property::Constant | Property::Label | Property::SharedCapability | Property::EnvironmentCapability => {
            CONSTANT.to_owned()
        }
        Property::SystemValue => context.deployment.to_owned(),
        Property::Version | Property::DataTypeDefault => format!("v{}", context.version),
        Property::Input | Property::DataTypeField | Property::MergedEntry => name_of(context.region),
        Property::NestedStringFunctions => format!("{}3", name_of(context.region)),
        Property::Secret => context.region.secret(),
        Property::DerivedInput | Property::InputEntry => expected_url(context.region),
        Property::StringFunction => name_of(context.region).to_uppercase(),
        Property::OwnAttribute => context.instance.to_owned(),
        Property::ContainerAttribute => context.container.unwrap_or(CONSTANT).to_owned(),
    }
}

fn instance_id(node: &str) -> Value {
    json!({"get_attribute": [node, "node_instance_id"]})
}

struct Writer<'s> {
    scenario: &'s Scenario,
    version: u8,
}

impl Writer<'_> {
    fn has_shared_deployment(&self) -> bool {
        self.scenario.begins_with(Deployment::Shared)
    }

    fn includes(&self, node: &Node) -> bool {
        let lacks_deployment = node.kind == NodeKind::SharedResource && !self.has_shared_deployment();
        self.scenario.is_present(node, self.version) && !lacks_deployment
    }

    /// Returns a stand-in operation. Its inputs become the fields of a [`crate::ledger::Call`].
    fn stand_in(&self, node: &Node, operation: Operation, mut inputs: Value) -> Value {
        inputs["step"] = json!(operation);
        inputs["node"] = json!(node.name);
        inputs["kind"] = json!(node.kind);
        inputs["deployment"] = json!({"get_sys": ["deployment", "id"]});
        let mut implementation = SCRIPT_NAME;
        if self.scenario.has(Feature::ExplicitPlugin) {
            implementation = "script.script_runner.tasks.run";
            inputs["script_path"] = json!(SCRIPT_NAME);
        }
        json!({
            "implementation": implementation, "executor": "central_deployment_agent", "max_retries": 0,
            "inputs": inputs,
        })
    }

    /// Returns a document with only the types.
    fn types(&self) -> Value {
        let properties = json!({"value": {"default": ""}, "extra": {"default": {}}});
        let settings = json!({"settings": {"type": "versioned_settings"}});
        let release = json!({"release": {"type": "string", "default": format!("v{}", self.version)}});
        json!({
            "tosca_definitions_version": "cloudify_dsl_1_5",
            "imports": ["cloudify/types/types.yaml"],
            "data_types": {
                "settings": {"properties": {"place": {"type": "string", "default": CONSTANT}}},
                "versioned_settings": {"derived_from": "settings", "properties": release},
            },
            "node_types": {
                "service": {"derived_from": "cloudify.nodes.Root", "properties": properties},
                "host": {"derived_from": "cloudify.nodes.Compute", "properties": properties},
                "placed_service": {"derived_from": "service", "properties": {"settings": {"type": "settings"}}},
                "placed_host": {"derived_from": "host", "properties": {"settings": {"type": "settings"}}},
                "versioned_service": {"derived_from": "service", "properties": settings},
                "versioned_host": {"derived_from": "host", "properties": settings},
            },
            "relationships": {"uses": {"derived_from": "cloudify.relationships.connected_to"}},
        })
    }

    fn own_type(&self, name: &str) -> String {
        match self.scenario.has(Feature::ImportedTypes) {
            true => format!("{NAMESPACE}{name}"),
            false => name.to_owned(),
        }
    }

    fn node_type(&self, node: &Node) -> String {
        let prefix = match node.property {
            Property::DataTypeField => "placed_",
            Property::DataTypeDefault => "versioned_",
            _ => "",
        };
        self.own_type(&format!("{prefix}{}", name_of(node.kind)))
    }

    /// Returns the outputs that [`crate::outputs`] checks.
    fn outputs<'n>(&self, nodes: impl Iterator<Item = &'n String>) -> Value {
        let mut outputs = json!({"consumers": {"value": {"get_consumers": "count"}}});
        for node in nodes {
            outputs["ids"]["value"][node] = json!({"get_attributes_list": [node, "node_instance_id"]});
            outputs["attributes"]["value"][node] = json!({"get_attributes_dict": [node, "node_instance_id"]});
        }
        if self.scenario.has(Feature::DerivedParent) {
            outputs["environments"]["value"] = json!({"get_group_capability": [ENVIRONMENTS, "address"]});
        }
        outputs
    }

    fn inputs(&self) -> Value {
        let mut inputs = json!({
            "region": {"type": "string", "default": Region::default()},
            "url": {"default": {"concat": ["https://", {"get_input": "region"}]}},
            "endpoints": {"type": "dict", "default": {"public": [{"get_input": "url"}]}},
        });
        if self.scenario.has(Feature::OptionalInputs) {
            inputs["port"] = json!({"type": "integer", "required": false, "constraints": [{"greater_than": 0}]});
            inputs["template"] = json!({"type": "blueprint_id", "required": false});
        }
        inputs
    }

    fn labels(&self, blueprint: Blueprint) -> Value {
        let mut labels = json!({"team": {"values": [CONSTANT]}, "region": {"values": [{"get_input": "region"}]}});
        if self.has_environment(blueprint) {
            labels["csys-obj-parent"] = json!({"values": [{"concat": ["environment-", {"get_input": "region"}]}]});
        }
        if blueprint == Blueprint::App && self.scenario.has(Feature::Disposable) {
            labels["csys-allow-reinstall"] = json!({"values": ["all"]});
        }
        if blueprint == Blueprint::Shared && self.scenario.has(Feature::OnDemand) {
            labels["csys-obj-type"] = json!({"values": ["on-demand-resource"]});
        }
        labels
    }

    fn node(&self, node: &Node) -> Value {
        let mut template = match node.kind {
            NodeKind::Service | NodeKind::Host => json!({
                "type": self.node_type(node),
                "properties": {"value": self.property(node)},
                "interfaces": self.interfaces(node),
            }),
            NodeKind::Component => json!({
                "type": "cloudify.nodes.Component",
                "properties": {"resource_config": {
                    "blueprint": {"id": Blueprint::Child.id(self.version), "external_resource": true},
                    "deployment": {"inputs": {"region": {"get_input": "region"}}, "logs": false},
                }},
            }),
            NodeKind::SharedResource => json!({
                "type": "cloudify.nodes.SharedResource",
                "properties": {"resource_config": {"deployment": {"id": Deployment::Shared}}},
            }),
        };
        if node.kind == NodeKind::Host {
            template["properties"]["agent_config"] = json!({"install_method": "none"});
        }
        let place = json!({"place": {"get_input": "region"}});
        match node.property {
            _ if !node.kind.has_resource() => {}
            Property::DataTypeField => template["properties"]["settings"] = place,
            Property::MergedEntry => template["properties"]["extra"] = json!({"merge": [{"place": CONSTANT}, place]}),
            _ => {}
        }
        let minimum = u8::from(node.name == SHARED_SERVICE);
        let counts = json!({"default_instances": 1 + node.extra_instances, "min_instances": minimum});
        template["capabilities"] = json!({"scalable": {"properties": counts}});
        template["relationships"] = json!(self.relationships(node));
        template
    }

    fn property(&self, node: &Node) -> Value {
        match (node.property, self.scenario.container_of(node)) {
            (Property::Version, _) => json!(format!("v{}", self.version)),
            (Property::Input, _) => json!({"get_input": "region"}),
            (Property::DerivedInput, _) => json!({"get_input": "url"}),
            (Property::StringFunction, _) => json!({"string_upper": {"get_input": "region"}}),
            (Property::Label, _) => json!({"get_label": ["team", 0]}),
            (Property::OwnAttribute, _) => instance_id("SELF"),
            (Property::ContainerAttribute, Some(container)) => instance_id(&container.name),
            (Property::SharedCapability, _) if self.has_shared_deployment() => {
                json!({"get_capability": [Deployment::Shared, "address"]})
            }
            (Property::EnvironmentCapability, _) if self.has_environment(node.blueprint) => {
                json!({"get_environment_capability": "address"})
            }
            (Property::SystemValue, _) => json!({"get_sys": ["deployment", "id"]}),
            (Property::Secret, _) => json!({"get_secret": {"get_input": "region"}}),
            (Property::InputEntry, _) => json!({"get_input": ["endpoints", "public", 0]}),
            (Property::DataTypeField, _) => json!({"get_property": ["SELF", "settings", "place"]}),
            (Property::DataTypeDefault, _) => json!({"get_property": ["SELF", "settings", "release"]}),
            (Property::MergedEntry, _) => json!({"get_property": ["SELF", "extra", "place"]}),
            (Property::NestedStringFunctions, _) => {
                let url = json!({"string_lower": {"string_replace": [{"get_input": "url"}, "https", "HTTP"]}});
                json!({"concat": [{"string_split": [url, "//", 1]}, {"string_find": [url, "p:"]}]})
            }
            (
                Property::Constant
                | Property::ContainerAttribute
                | Property::SharedCapability
                | Property::EnvironmentCapability,
                _,
            ) => json!(CONSTANT),
        }
    }

    fn has_environment(&self, blueprint: Blueprint) -> bool {
        blueprint == Blueprint::App && self.scenario.has(Feature::DerivedParent)
    }

    fn interfaces(&self, node: &Node) -> Value {
        let mut interfaces = json!({});
        let mandatory = [Operation::Create, Operation::Start, Operation::Delete];
        for &operation in mandatory.iter().chain(&node.operations) {
            let interface = match operation {
                Operation::Postconfigure => continue,
                Operation::CheckStatus => "cloudify.interfaces.validation",
                _ => "cloudify.interfaces.lifecycle",
            };
            let mut inputs = json!({"instance": instance_id("SELF")});
            if matches!(operation, Operation::Create | Operation::Update) {
                inputs["value"] = json!({"get_property": ["SELF", "value"]});
            }
            if let (Operation::Create, Some(container)) = (operation, self.scenario.container_of(node)) {
                inputs["peer"] = instance_id(&container.name);
                inputs["peer_kind"] = json!(container.kind);
            }
            interfaces[interface][name_of(operation)] = self.stand_in(node, operation, inputs);
        }
        interfaces
    }

    fn relationships(&self, node: &Node) -> Vec<Value> {
        let mut relationships = Vec::new();
        if let Some(container) = self.scenario.container_of(node) {
            relationships.push(json!({"type": "cloudify.relationships.contained_in", "target": container.name}));
        }
        let mut operations = vec![Operation::Establish, Operation::Unlink];
        if node.operations.contains(&Operation::Postconfigure) {
            operations.push(Operation::Postconfigure);
        }
        for connection in &node.connections {
            let Some(target) = self.scenario.node(&connection.target) else {
                continue;
            };
            if connection.absent_in.contains(&self.version) || !self.includes(target) {
                continue;
            }
            let mut interface = Map::new();
            for &operation in &operations {
                let inputs =
                    json!({"instance": instance_id("SOURCE"), "peer": instance_id("TARGET"), "peer_kind": target.kind});
                interface.insert(name_of(operation), self.stand_in(node, operation, inputs));
            }
            let (type_name, interfaces) = match self.scenario.has(Feature::TargetOperations) {
                true => (self.own_type("uses"), "target_interfaces"),
                false => ("cloudify.relationships.connected_to".to_owned(), "source_interfaces"),
            };
            relationships.push(json!({
                "type": type_name,
                "target": target.name,
                interfaces: {"cloudify.interfaces.relationship_lifecycle": interface},
            }));
        }
        relationships
    }
}
