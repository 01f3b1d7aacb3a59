//! Updating a deployment to another blueprint or other inputs (docs/deployment-updates.md).
//!
//! While it is under way, what comes and what goes are there side by side. What fails is taken back: the deployment is what it was, and what had
//! run before runs again.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::heal::{HEAL as HEAL_OPERATION, is_well};
use super::{Effect, Next, Phase, PlanError, check, install_all, is_set, uninstall_all};
use crate::engine::{Verdict, is_falsy};
use crate::graph::{Graph, IdSource, OnFailure};
use crate::lifecycle::{Change, Steps, each, heal, relate, update};
use crate::topology::Topology;

/// Who has one of these takes another configuration without being installed anew.
const UPDATES: [&str; 3] = [
    "cloudify.interfaces.lifecycle.update",
    "cloudify.interfaces.lifecycle.update_config",
    "cloudify.interfaces.lifecycle.update_apply",
];

const UNLINK: &str = "unlink-uninstall";
const UNINSTALL: &str = "uninstall";
const DRIFT: &str = "update_check_drift";
const STATUS: &str = "check_status";
const HEAL: &str = "heal";
const UPDATE: &str = "update";
const REMOVAL: &str = "reinstall-uninstall";
const RETURN: &str = "reinstall-install";
const INSTALL: &str = "install";
const ESTABLISH: &str = "establish-install";

const BACK_UNLINK: &str = "rollback-unlink";
const BACK_REMOVAL: &str = "rollback-uninstall";
const BACK_UPDATE: &str = "rollback-update";
const BACK_RETURN: &str = "rollback-install";
const BACK_ESTABLISH: &str = "rollback-establish";

/// A relationship between two instances.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Link {
    /// The instance that has it.
    pub source: String,
    /// The instance that it leads to.
    pub target: String,
    /// Its type.
    #[serde(rename = "type")]
    pub type_name: String,
}

/// What an update changes among the instances.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// Instances that come.
    pub added: BTreeSet<String>,
    /// Instances that go.
    pub removed: BTreeSet<String>,
    /// Relationships that come between instances that stay.
    pub extended: BTreeSet<Link>,
    /// Relationships that go between instances that stay.
    pub reduced: BTreeSet<Link>,
    /// Instances that stay, of nodes that get other properties or operations.
    pub changed: BTreeSet<String>,
    /// Instances that had started before.
    pub started: BTreeSet<String>,
}

/// The way there, in order. Only the parameters decide on it: a phase that finds nothing to do is empty.
fn way_there(parameters: &Value) -> Vec<Next> {
    let all = |phases: &[&'static str], skip: &str| match is_set(parameters, skip) {
        true => Vec::new(),
        false => phases.to_vec(),
    };
    let go = all(&[UNLINK, UNINSTALL], "skip_uninstall");
    let change = [
        all(&[DRIFT], "skip_drift_check"),
        all(&[STATUS, HEAL], "skip_heal"),
        vec![UPDATE, REMOVAL, RETURN],
    ];
    let come = all(&[INSTALL, ESTABLISH], "skip_install");
    let phases = match is_set(parameters, "install_first") {
        true => [come, go, change.concat()],
        false => [go, change.concat(), come],
    };
    let graphs = phases.into_iter().flatten().map(|name| Next::Graph(name.into()));
    let start = std::iter::once(Next::Effect(Effect::StartUpdate));
    start
        .chain(graphs)
        .chain([Next::Effect(Effect::FinishUpdate)])
        .collect()
}

/// The way back, in order.
fn way_back() -> [Next; 6] {
    let graph = |name: &str| Next::Graph(name.into());
    [
        graph(BACK_UNLINK),
        graph(BACK_REMOVAL),
        Next::Effect(Effect::RollBackUpdate),
        graph(BACK_UPDATE),
        graph(BACK_RETURN),
        graph(BACK_ESTABLISH),
    ]
}

/// Why the way there ends with this phase.
fn failure(parameters: &Value, phase: &Phase) -> Option<String> {
    match &phase.verdict {
        Verdict::Failed(why) => Some(why.clone()),
        Verdict::Succeeded if phase.name == UPDATE && is_set(parameters, "skip_reinstall") => {
            let failed: Vec<&str> = phase.passed_over.iter().map(String::as_str).collect();
            let why = || {
                format!(
                    "these instances could not be updated, and skip_reinstall prevents reinstalling them: {}",
                    failed.join(", ")
                )
            };
            (!failed.is_empty()).then(why)
        }
        Verdict::Succeeded => None,
    }
}

/// Where the way back begins, and why.
fn turn(parameters: &Value, past: &[Phase]) -> Option<(usize, String)> {
    let mut phases = past.iter().enumerate();
    phases.find_map(|(at, phase)| Some((at + 1, failure(parameters, phase)?)))
}

/// Whether an end that a user wants now leads back first: it does from the first change of the deployment on.
pub(super) fn turns_back(parameters: &Value, past: &[Phase]) -> bool {
    !past.is_empty() && turn(parameters, past).is_none()
}

/// Whether it is on its way back, which only force ends.
pub(super) fn is_going_back(parameters: &Value, past: &[Phase]) -> bool {
    turn(parameters, past).is_some()
}

pub(super) fn next(parameters: &Value, past: &[Phase]) -> Next {
    let Some((begin, why)) = turn(parameters, past) else {
        let next = way_there(parameters).into_iter().nth(past.len());
        return next.unwrap_or(Next::End(Verdict::Succeeded));
    };
    let gone_back = &past[begin..];
    if let Some(next) = way_back().into_iter().nth(gone_back.len()) {
        return next;
    }
    let failed = gone_back.iter().filter_map(|phase| match &phase.verdict {
        Verdict::Failed(why) => Some(format!("\n{} failed too: {why}", phase.name)),
        Verdict::Succeeded => None,
    });
    let failed: String = failed.collect();
    Next::End(Verdict::Failed(format!(
        "{why}\nThe update was rolled back: the deployment has its previous blueprint and inputs.{failed}"
    )))
}

pub(super) fn graph(
    name: &str,
    parameters: &Value,
    past: &[Phase],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let nothing = Difference::default();
    let difference = past.first().and_then(|start| start.difference.as_ref());
    let plan = Plan {
        parameters,
        past,
        difference: difference.unwrap_or(&nothing),
    };
    let chosen = plan.instances(name, topology);
    let seen = topology.part(
        |id| chosen.contains(id) || is_there(topology, id),
        |link| plan.sees(name, link),
    );
    let chosen: Vec<&str> = seen.instance_ids().filter(|id| chosen.contains(*id)).collect();
    let ignore_failure = is_set(parameters, "ignore_failure");
    let asking = json!({"ignore_failure": true, "run_by_dependency_order": true});
    match name {
        UNLINK if ignore_failure => Ok(relate(&seen, "unlink", OnFailure::Ignore, ids)),
        UNLINK => Ok(relate(&seen, "unlink", OnFailure::Retry, ids)),
        BACK_UNLINK => Ok(relate(&seen, "unlink", OnFailure::Ignore, ids)),
        ESTABLISH | BACK_ESTABLISH => Ok(relate(&seen, "establish", OnFailure::Retry, ids)),
        DRIFT => check::drift(&asking, &chosen, &seen, ids),
        STATUS => check::status(&asking, &chosen, &seen, ids),
        HEAL => each(&seen, &chosen, Change::Stay, OnFailure::Ignore, ids, heal),
        UPDATE | BACK_UPDATE => {
            let has_changed = |id: &str| name == BACK_UPDATE || plan.drift(&seen, id) == Drift::Own;
            let part = |steps: Steps<'_>| update(steps, has_changed);
            let graph = each(&seen, &chosen, Change::Stay, OnFailure::Retry, ids, part)?;
            Ok(graph.passing_over())
        }
        UNINSTALL | REMOVAL => uninstall_all(&seen, &chosen, ignore_failure, ids),
        BACK_REMOVAL => uninstall_all(&seen, &chosen, true, ids),
        _ => install_all(&seen, &chosen, ids),
    }
}

fn is_there(topology: &Topology, id: &str) -> bool {
    !["uninitialized", "deleted"].contains(&topology.state_of(id))
}

/// How far an instance is from what the blueprint says.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drift {
    None,
    /// It could not be asked.
    Unknown,
    Own,
    /// Only relationships of it differ.
    OfRelationships,
}

/// What a phase is planned from.
struct Plan<'p> {
    parameters: &'p Value,
    past: &'p [Phase],
    difference: &'p Difference,
}

impl Plan<'_> {
    fn is_on(&self, name: &str) -> bool {
        is_set(self.parameters, name)
    }

    fn phase(&self, name: &str) -> Option<&Phase> {
        self.past.iter().find(|phase| phase.name == name)
    }

    /// The instances that a phase is for.
    fn instances<'t>(&self, name: &str, topology: &'t Topology) -> BTreeSet<&'t str> {
        let nobody = BTreeSet::new();
        let touched = |phase: &str| self.phase(phase).map_or(&nobody, |phase| &phase.instances);
        let those = |is_one: &dyn Fn(&str) -> bool| topology.instance_ids().filter(|id| is_one(id)).collect();
        let state = |id: &str| topology.state_of(id);
        let difference = self.difference;
        match name {
            UNINSTALL => those(&|id| difference.removed.contains(id)),
            DRIFT => self.staying(topology),
            STATUS => self.sort(topology).0,
            HEAL => self.ill(topology, true),
            UPDATE => {
                let helpless = self.helpless(topology);
                let able = self.sort(topology).0.into_iter();
                able.filter(|id| !helpless.contains(id)).collect()
            }
            REMOVAL if self.is_on("skip_reinstall") => self.listed(topology),
            REMOVAL => {
                let mut roots = self.helpless(topology);
                roots.extend(self.sort(topology).1);
                let failed = self.phase(UPDATE).map_or(&nobody, |phase| &phase.passed_over);
                roots.extend(topology.instance_ids().filter(|id| failed.contains(*id)));
                self.with_contents(topology, roots)
            }
            RETURN => those(&|id| touched(REMOVAL).contains(id)),
            INSTALL => those(&|id| difference.added.contains(id)),
            // What the update has installed, and what it has left half-way.
            BACK_REMOVAL => those(&|id| {
                let is_new =
                    difference.added.contains(id) || self.phase(RETURN).is_some() && touched(REMOVAL).contains(id);
                let is_half = difference.started.contains(id) && state(id) != "started";
                is_there(topology, id) && (is_new || is_half)
            }),
            BACK_UPDATE => those(&|id| touched(UPDATE).contains(id) && state(id) == "started"),
            BACK_RETURN => those(&|id| difference.started.contains(id) && state(id) != "started"),
            _ => BTreeSet::new(),
        }
    }

    /// Whether a relationship has a part in a phase: those that are still to come, and those that have gone, have none.
    fn sees(&self, name: &str, link: &Link) -> bool {
        let is_new = self.difference.extended.contains(link);
        let is_old = self.difference.reduced.contains(link);
        let had = |phase: &str| self.phase(phase).is_some();
        match name {
            UNLINK => is_old,
            ESTABLISH => is_new,
            BACK_UNLINK => is_new && had(ESTABLISH),
            BACK_REMOVAL => !(is_new || is_old && had(UNLINK)),
            BACK_UPDATE | BACK_RETURN => true,
            BACK_ESTABLISH => {
                let returned = self.phase(BACK_RETURN).map(|phase| &phase.instances);
                let is_done = |id: &String| returned.is_some_and(|returned| returned.contains(id));
                is_old && had(UNLINK) && !is_done(&link.source) && !is_done(&link.target)
            }
            _ => (!is_new || had(ESTABLISH)) && !(is_old && had(UNLINK)),
        }
    }

    /// What had started and stays.
    fn staying<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let ids = topology.instance_ids().filter(|id| topology.state_of(id) == "started");
        ids.filter(|id| !self.difference.added.contains(*id) && !self.difference.removed.contains(*id))
            .collect()
    }

    fn with_contents<'t>(&self, topology: &'t Topology, roots: BTreeSet<&str>) -> BTreeSet<&'t str> {
        let staying = self.staying(topology);
        let roots: Vec<&str> = roots.into_iter().collect();
        let contained = topology.contained(&roots).into_iter();
        contained.filter(|id| staying.contains(id)).collect()
    }

    /// What a user wants to be installed anew.
    fn listed<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let listed = self.parameters["reinstall_list"].as_array().into_iter().flatten();
        self.with_contents(topology, listed.filter_map(Value::as_str).collect())
    }

    fn drift(&self, topology: &Topology, id: &str) -> Drift {
        let is_asked = !self.is_on("skip_drift_check");
        let found = topology.findings(id);
        let own = &found["configuration_drift"];
        let of_relationships = ["source", "target"].iter().flat_map(|end| {
            let found = found[format!("{end}_relationships_configuration_drift")].as_object();
            found.into_iter().flat_map(serde_json::Map::values)
        });
        let of_relationships: Vec<&Value> = of_relationships.filter(|_| is_asked).collect();
        let own = is_asked.then_some(own).filter(|own| !own.is_null());
        let has_drift = |answer: &&Value| !is_falsy(&answer["result"]);
        let mut answers = own.iter().chain(&of_relationships);
        let can_tell = is_asked && topology.operation(id, check::DRIFT).is_some();
        if answers.any(|answer| answer["ok"] != Value::Bool(true)) {
            Drift::Unknown
        } else if own.as_ref().is_some_and(has_drift) || !can_tell && self.difference.changed.contains(id) {
            Drift::Own
        } else if of_relationships.iter().any(has_drift) {
            Drift::OfRelationships
        } else {
            Drift::None
        }
    }

    /// What takes its new configuration as it is, and what is to be installed anew.
    fn sort<'t>(&self, topology: &'t Topology) -> (BTreeSet<&'t str>, BTreeSet<&'t str>) {
        let mut anew = self.listed(topology);
        let mut able = BTreeSet::new();
        for id in self.staying(topology) {
            let can_update = || UPDATES.iter().any(|name| topology.operation(id, name).is_some());
            match self.drift(topology, id) {
                Drift::None => {}
                Drift::Own if can_update() && !self.is_on("force_reinstall") => drop(able.insert(id)),
                Drift::OfRelationships if !self.is_on("force_reinstall") => drop(able.insert(id)),
                _ => drop(anew.insert(id)),
            }
        }
        let anew = self.with_contents(topology, anew);
        able.retain(|id| !anew.contains(id));
        (able, anew)
    }

    /// Those of the able that are not well, with or without an operation that heals them.
    fn ill<'t>(&self, topology: &'t Topology, can_heal: bool) -> BTreeSet<&'t str> {
        if self.phase(STATUS).is_none() {
            return BTreeSet::new();
        }
        let able = self.sort(topology).0.into_iter();
        let ill = able.filter(|id| !is_well(&Value::Null, topology, id));
        ill.filter(|id| topology.operation(id, HEAL_OPERATION).is_some() == can_heal)
            .collect()
    }

    /// The ill that nothing has healed.
    fn helpless<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let mut helpless = self.ill(topology, false);
        let failed = self.phase(HEAL).map(|phase| &phase.passed_over);
        let failed = topology
            .instance_ids()
            .filter(|id| failed.is_some_and(|failed| failed.contains(*id)));
        helpless.extend(failed);
        helpless
    }
}
