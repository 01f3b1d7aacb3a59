//! A scenario is the complete input of one run: the blueprints' nodes and features, and the users' steps. Its text has
//! one JSON object per line, and stays valid when any lines are removed.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Each blueprint is uploaded in this many versions.
pub const VERSIONS: u8 = 3;
pub const USERS: u8 = 3;
/// The scaling group of a blueprint's nodes that have `is_grouped`.
pub const GROUP: &str = "group";
/// The node that consumers of the shared deployment need.
pub const SHARED_SERVICE: &str = "s0";

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns the serialized name of a variant without fields.
pub fn name_of(variant: impl Serialize) -> String {
    let name = serde_json::to_value(variant).unwrap();
    name.as_str().unwrap().to_owned()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Blueprint {
    App,
    /// The blueprint of every component.
    Child,
    Shared,
}

impl Blueprint {
    pub const ALL: [Self; 3] = [Self::App, Self::Child, Self::Shared];

    pub fn id(self, version: u8) -> String {
        format!("{}-{version}", name_of(self))
    }

    pub fn version_of(id: &str) -> u8 {
        id.rsplit_once('-').unwrap().1.parse().unwrap()
    }
}

/// The deployments that users address. `App` and `Twin` have the same blueprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Deployment {
    App,
    Twin,
    Shared,
}

impl Deployment {
    /// Consumers come before the deployment that they use.
    pub const ALL: [Self; 3] = [Self::App, Self::Twin, Self::Shared];

    pub fn id(self) -> String {
        name_of(self)
    }

    pub fn find(id: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|deployment| deployment.id() == id)
    }

    pub fn blueprint(self) -> Blueprint {
        match self {
            Self::App | Self::Twin => Blueprint::App,
            Self::Shared => Blueprint::Shared,
        }
    }

    /// Returns the region that is given at the creation. The others use the input's default.
    pub fn given_region(self) -> Option<Region> {
        (self == Self::Twin).then_some(Region::West)
    }
}

/// The values of the input `region`, from which other inputs, labels and names are derived.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Region {
    #[default]
    East,
    West,
}

impl Region {
    pub const ALL: [Self; 2] = [Self::East, Self::West];

    /// Returns the ID of the deployment that is the parent of this region's deployments.
    pub fn environment(self) -> String {
        format!("environment-{}", name_of(self))
    }

    /// Returns the value of the secret that has this region's name.
    pub fn secret(self) -> String {
        format!("password-of-{}", name_of(self))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Feature {
    /// The parent of an application is derived from its region.
    DerivedParent,
    /// The display name is derived from the region.
    DerivedName,
    /// The blueprints have optional inputs, which stay blank.
    OptionalInputs,
    RuntimeOnlyEvaluation,
    /// The shared deployment is an on-demand resource.
    OnDemand,
    /// The applications have the label `csys-allow-reinstall: all`.
    Disposable,
    /// The types are in another file, which is imported with a namespace.
    ImportedTypes,
    /// Connections have a derived relationship type, and their operations run on the target.
    TargetOperations,
    /// Operations name the script plugin, and pass their script as an input.
    ExplicitPlugin,
    /// Each version declares its own schedule for a workflow of its own. The schedule is never due.
    DefaultSchedule,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeKind {
    #[default]
    Service,
    Host,
    Component,
    SharedResource,
}

impl NodeKind {
    /// Returns whether the node's instances run stand-in operations.
    pub fn has_resource(self) -> bool {
        matches!(self, Self::Service | Self::Host)
    }
}

/// The source of a node's property `value`, which `create` and `update` write to the resource.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Property {
    #[default]
    Constant,
    /// A literal that differs in each version of the blueprint.
    Version,
    Input,
    DerivedInput,
    StringFunction,
    Label,
    OwnAttribute,
    ContainerAttribute,
    SharedCapability,
    EnvironmentCapability,
    SystemValue,
    /// The secret that the region names.
    Secret,
    /// An entry of a mapping that is the default of an input.
    InputEntry,
    /// A field of a property with a data type, which the template sets from the region.
    DataTypeField,
    /// A field that keeps its data type's default, which differs in each version.
    DataTypeDefault,
    MergedEntry,
    /// The region, after it has passed through all other string functions.
    NestedStringFunctions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Create,
    Configure,
    Postconfigure,
    Start,
    Establish,
    Stop,
    Unlink,
    Delete,
    Update,
    Heal,
    CheckStatus,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    pub target: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub absent_in: Vec<u8>,
}

/// A node template. Its name is unique among all blueprints. A reference to a missing node is ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    #[serde(rename = "node")]
    pub name: String,
    pub blueprint: Blueprint,
    #[serde(default, skip_serializing_if = "is_default")]
    pub kind: NodeKind,
    #[serde(default, skip_serializing_if = "is_default")]
    pub container: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub connections: Vec<Connection>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub property: Property,
    /// The operations that the node has in addition to `create`, `start` and `delete`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub operations: Vec<Operation>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub extra_instances: u8,
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_grouped: bool,
    /// The versions of the blueprint that lack this node and its contents.
    #[serde(default, skip_serializing_if = "is_default")]
    pub absent_in: Vec<u8>,
}

/// The option with which a heal or an update decides about reinstalls.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reinstall {
    #[default]
    Unspecified,
    Allow,
    Force,
    Skip,
    /// Names this node in an update, or its first instance in a heal.
    Named(String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    #[serde(default, skip_serializing_if = "is_default")]
    pub version: Option<u8>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub region: Option<Region>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub reinstall: Reinstall,
    #[serde(default, skip_serializing_if = "is_default")]
    pub install_first: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Workflow {
    Install,
    Uninstall,
    Reinstall,
    Rollback,
    Restart,
    Heal(Reinstall),
    Scale { entity: String, delta: i8 },
    Update(Change),
}

impl Workflow {
    pub fn id(&self) -> &'static str {
        match self {
            Self::Install => "install",
            Self::Uninstall => "uninstall",
            Self::Reinstall => "reinstall",
            Self::Rollback => "rollback",
            Self::Restart => "restart",
            Self::Heal(_) => "heal",
            Self::Scale { .. } => "scale",
            Self::Update(_) => "update",
        }
    }
}

/// The way in which an execution is requested. An update can wait only in a group, so it uses one unless it is `Now`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Start {
    #[default]
    Now,
    Queue,
    Group,
    ScheduledTime,
    Schedule,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    Run(Workflow),
    /// Returns to the blueprint and the region from before the latest successful update.
    Undo,
    Cancel,
    Kill,
    /// Resumes the latest failed or cancelled execution of this workflow.
    Resume(String),
    AddLabel(String),
    Delete,
    Create,
    /// Deletes this version of the deployment's blueprint.
    DeleteBlueprint(u8),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserStep {
    pub user: u8,
    #[serde(rename = "on")]
    pub deployment: Deployment,
    #[serde(rename = "do")]
    pub request: Request,
    #[serde(default, skip_serializing_if = "is_default")]
    pub start: Start,
    /// Whether the request is sent at the same moment as that of the next line.
    #[serde(default, skip_serializing_if = "is_default")]
    pub races: bool,
}

/// A step that controls the stand-in operations. Each names an operation and its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Control {
    /// The calls wait, without any effect, until the next `Release`.
    Hold(Operation, String),
    Release,
    /// The next call fails without any effect.
    Fail(Operation, String),
    /// The next call has its effect, and then fails.
    FailAfterEffect(Operation, String),
    /// The node's resources fail their status checks until they are healed or created again.
    Break(String),
    /// Waits until every scheduled execution is due.
    AwaitSchedules,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Line {
    Feature(Feature),
    Node(Node),
    User(UserStep),
    Control(Control),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scenario {
    pub lines: Vec<Line>,
}

impl Scenario {
    /// Parses a scenario. Lines that begin with `#` are comments.
    pub fn parse(text: &str) -> Self {
        let mut lines = Vec::new();
        for line in text.lines().map(str::trim) {
            if !line.is_empty() && !line.starts_with('#') {
                lines.push(serde_json::from_str(line).unwrap_or_else(|_| panic!("invalid line: {line}")));
            }
        }
        Self { lines }
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.lines.contains(&Line::Feature(feature))
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.lines.iter().filter_map(|line| match line {
            Line::Node(node) => Some(node),
            _ => None,
        })
    }

    pub fn nodes_of(&self, blueprint: Blueprint) -> impl Iterator<Item = &Node> {
        self.nodes().filter(move |node| node.blueprint == blueprint)
    }

    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes().find(|node| node.name == name)
    }

    pub fn container_of(&self, node: &Node) -> Option<&Node> {
        self.node(node.container.as_ref()?)
    }

    pub fn is_present(&self, node: &Node, version: u8) -> bool {
        let container = self.container_of(node);
        !node.absent_in.contains(&version) && container.is_none_or(|container| self.is_present(container, version))
    }

    /// Returns the nodes that a node or the scaling group contains at any depth, without that node itself.
    pub fn contents(&self, blueprint: Blueprint, entity: &str) -> BTreeSet<String> {
        let mut contents = BTreeSet::new();
        for node in self.nodes_of(blueprint) {
            if node.container.as_deref() == Some(entity) || entity == GROUP && node.is_grouped {
                contents.insert(node.name.clone());
                contents.extend(self.contents(blueprint, &node.name));
            }
        }
        contents
    }

    pub fn uses_version(&self, version: u8) -> bool {
        let updates_to_it = |line: &Line| match line {
            Line::User(UserStep {
                request: Request::Run(Workflow::Update(change)),
                ..
            }) => change.version == Some(version),
            _ => false,
        };
        version == 0 || self.lines.iter().any(updates_to_it)
    }

    /// Returns whether the deployment is created before the first step.
    pub fn begins_with(&self, deployment: Deployment) -> bool {
        let addresses_it = |line: &Line| matches!(line, Line::User(step) if step.deployment == deployment);
        match deployment {
            Deployment::App => true,
            Deployment::Twin => self.lines.iter().any(addresses_it),
            Deployment::Shared => self.node(SHARED_SERVICE).is_some(),
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.lines {
            writeln!(formatter, "{}", serde_json::to_string(line).unwrap())?;
        }
        Ok(())
    }
}
