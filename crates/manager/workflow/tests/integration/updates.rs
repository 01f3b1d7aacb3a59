//! Updates of small deployments: what runs in which order, and what is left of those that fail, are cancelled or change their owner.

use std::collections::{BTreeMap, BTreeSet};

use conclave_workflow::{Difference, Effect, Link, Next, Phase, Program, Topology, Verdict};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::support::{Ids, Seen, row_of, rows, run_phase};

/// A deployment of nodes with one instance each: their operations, and who has a relationship to whom.
#[derive(Clone, Debug, Default)]
struct Blueprint {
    nodes: BTreeMap<&'static str, Vec<&'static str>>,
    related: Vec<(&'static str, &'static str)>,
}

const SCRIPTS: [&str; 2] = ["create", "delete"];

fn blueprint(nodes: &[&'static str], related: &[(&'static str, &'static str)]) -> Blueprint {
    Blueprint {
        nodes: nodes.iter().map(|name| (*name, SCRIPTS.to_vec())).collect(),
        related: related.to_vec(),
    }
}

impl Blueprint {
    fn rows(&self) -> (Vec<Value>, Vec<Value>) {
        let nodes: Vec<(&str, &[&str])> = self.nodes.iter().map(|(name, own)| (*name, own.as_slice())).collect();
        rows(&nodes, &self.related)
    }

    fn has(&self, instance: &str) -> bool {
        self.nodes.contains_key(instance.trim_end_matches("_1"))
    }
}

fn instance(node: &str) -> String {
    format!("{node}_1")
}

fn difference(old: &Blueprint, new: &Blueprint, changed: &[&str]) -> Difference {
    let only = |one: &Blueprint, other: &Blueprint| -> BTreeSet<String> {
        let names = one.nodes.keys().filter(|name| !other.nodes.contains_key(*name));
        names.map(|name| instance(name)).collect()
    };
    let links = |one: &Blueprint, other: &Blueprint| -> BTreeSet<Link> {
        let stays = |(source, target): &&(&'static str, &'static str)| {
            let both = [source, target].into_iter();
            both.clone().all(|name| old.nodes.contains_key(name))
                && both.clone().all(|name| new.nodes.contains_key(name))
        };
        let links = one
            .related
            .iter()
            .filter(stays)
            .filter(|link| !other.related.contains(link));
        let link = |(source, target): &(&str, &str)| Link {
            source: instance(source),
            target: instance(target),
            type_name: "r".into(),
        };
        links.map(link).collect()
    };
    Difference {
        added: only(new, old),
        removed: only(old, new),
        extended: links(new, old),
        reduced: links(old, new),
        changed: changed.iter().map(|name| instance(name)).collect(),
        started: old.nodes.keys().map(|name| instance(name)).collect(),
    }
}

/// A deployment whose blueprint is updated, as the record holds it.
struct Deployment {
    old: Blueprint,
    new: Blueprint,
    difference: Difference,
    nodes: Vec<Value>,
    instances: Vec<Value>,
    /// What is stored of the phases that have ended, and how the effects went.
    ended: BTreeMap<String, Phase>,
    attempts: Vec<String>,
}

impl Deployment {
    fn new(old: Blueprint, new: Blueprint, changed: &[&str]) -> Self {
        let (nodes, instances) = old.rows();
        Self {
            difference: difference(&old, &new, changed),
            old,
            new,
            nodes,
            instances,
            ended: BTreeMap::new(),
            attempts: Vec::new(),
        }
    }

    /// As the record does it: what comes is there at once, what goes goes in the end.
    fn effect(&mut self, effect: Effect) {
        let keep = |blueprint: &Blueprint, rows: &mut Vec<Value>| {
            rows.retain(|row| blueprint.has(row["id"].as_str().unwrap()))
        };
        let (mut nodes, new) = match effect {
            Effect::RollBackUpdate => self.old.rows(),
            _ => self.new.rows(),
        };
        if effect == Effect::StartUpdate {
            for old in self.old.rows().0 {
                match nodes.iter_mut().find(|node| node["id"] == old["id"]) {
                    None => nodes.push(old),
                    Some(node) => {
                        let relationships = node["relationships"].as_array_mut().unwrap();
                        let gone = old["relationships"].as_array().unwrap().iter();
                        let gone: Vec<Value> = gone.filter(|old| !relationships.contains(old)).cloned().collect();
                        relationships.extend(gone);
                    }
                }
            }
        }
        self.nodes = nodes;
        for mut row in new {
            let id = row["id"].as_str().unwrap().to_owned();
            match self.instances.iter_mut().find(|own| own["id"] == id.as_str()) {
                None => {
                    row["state"] = json!("uninitialized");
                    self.instances.push(row);
                }
                Some(own) if effect == Effect::StartUpdate => {
                    let own = own["relationships"].as_array_mut().unwrap();
                    let come = row["relationships"].as_array().unwrap().iter();
                    let come: Vec<Value> = come.filter(|new| !own.contains(new)).cloned().collect();
                    own.extend(come);
                }
                Some(own) => own["relationships"] = row["relationships"].clone(),
            }
        }
        match effect {
            Effect::FinishUpdate => keep(&self.new, &mut self.instances),
            Effect::RollBackUpdate => keep(&self.old, &mut self.instances),
            _ => {}
        }
    }

    /// Runs the workflow as one owner does, who goes on after what is stored, and dies after `phases` more.
    fn run(&mut self, parameters: &Value, fail: &dyn Fn(&str) -> bool, mut phases: usize) -> Option<Verdict> {
        let program = Program::update(parameters.clone());
        let (mut past, mut ids) = (Vec::new(), Ids(self.ended.len() as u128 * 10_000));
        loop {
            let next = program.next(&past);
            let name = match &next {
                Next::End(verdict) => return Some(verdict.clone()),
                Next::Effect(effect) => format!("{effect:?}"),
                Next::Graph(name) => name.clone(),
            };
            if let Some(phase) = self.ended.get(&name) {
                past.push(phase.clone());
                continue;
            }
            if phases == 0 {
                return None;
            }
            phases -= 1;
            let phase = match next {
                Next::Effect(effect) => {
                    self.effect(effect);
                    Phase {
                        name: name.clone(),
                        verdict: Verdict::Succeeded,
                        passed_over: BTreeSet::new(),
                        instances: BTreeSet::new(),
                        difference: Some(self.difference.clone()),
                    }
                }
                _ => {
                    let topology = Topology::new(self.nodes.clone(), self.instances.clone());
                    let graph = program.graph(&past, &topology, &mut ids).unwrap();
                    let mut seen = Seen::default();
                    let phase = run_phase(&name, graph, &mut self.instances, &mut ids, fail, &mut seen);
                    self.attempts.append(&mut seen.attempts);
                    phase
                }
            };
            self.ended.insert(name, phase.clone());
            past.push(phase);
        }
    }

    /// The states of all instances.
    fn states(&self) -> Vec<(String, String)> {
        let text = |row: &Value, key: &str| row[key].as_str().unwrap().to_owned();
        let mut states: Vec<_> = self
            .instances
            .iter()
            .map(|row| (text(row, "id"), text(row, "state")))
            .collect();
        states.sort();
        states
    }
}

fn all_started(blueprint: &Blueprint) -> Vec<(String, String)> {
    blueprint
        .nodes
        .keys()
        .map(|name| (instance(name), "started".to_owned()))
        .collect()
}

const WHOLE: usize = usize::MAX;

/// `app` on `host` stays, gets `cache` and loses `old`; `host` gets another property.
fn garden() -> (Blueprint, Blueprint) {
    let old = blueprint(&["app", "host", "old"], &[("app", "host"), ("app", "old")]);
    let new = blueprint(&["app", "cache", "host"], &[("app", "host"), ("app", "cache")]);
    (old, new)
}

#[test]
fn what_goes_goes_first_and_what_comes_comes_last() {
    let (old, new) = garden();
    let run = |parameters: Value| {
        let mut deployment = Deployment::new(old.clone(), new.clone(), &[]);
        assert_eq!(deployment.run(&parameters, &|_| false, WHOLE), Some(Verdict::Succeeded));
        (deployment.states(), deployment.attempts)
    };
    let (states, attempts) = run(json!({}));
    assert_eq!(states, all_started(&new));
    assert_eq!(
        attempts,
        ["app_1:unlink", "old_1:delete", "cache_1:create", "app_1:establish"]
    );
    let (_, attempts) = run(json!({"install_first": true}));
    assert_eq!(
        attempts,
        ["cache_1:create", "app_1:establish", "app_1:unlink", "old_1:delete"]
    );
    let (states, attempts) = run(json!({"skip_install": true, "skip_uninstall": true}));
    assert!(attempts.is_empty(), "{attempts:?}");
    assert!(
        states.contains(&("cache_1".into(), "uninitialized".into())),
        "{states:?}"
    );
}

#[test]
fn what_has_changed_is_updated_or_installed_anew_with_its_contents() {
    let old = blueprint(&["app", "host"], &[("app", "host")]);
    let run = |own: &[&'static str], parameters: Value, fail: &dyn Fn(&str) -> bool| {
        let mut new = old.clone();
        new.nodes.insert("host", [SCRIPTS.as_slice(), own].concat());
        let mut deployment = Deployment::new(new.clone(), new, &["host"]);
        let verdict = deployment.run(&parameters, fail, WHOLE).unwrap();
        assert_eq!(deployment.states(), all_started(&old));
        (verdict, deployment.attempts)
    };
    let anew = [
        "app_1:unlink",
        "app_1:delete",
        "host_1:delete",
        "host_1:create",
        "app_1:create",
        "app_1:establish",
    ];
    assert_eq!(run(&[], json!({}), &|_| false).1, anew);
    assert!(run(&[], json!({"skip_reinstall": true}), &|_| false).1.is_empty());
    let listed = json!({"skip_reinstall": true, "reinstall_list": ["app_1"]});
    assert_eq!(
        run(&[], listed, &|_| false).1,
        ["app_1:unlink", "app_1:delete", "app_1:create", "app_1:establish"]
    );
    let update = ["preupdate", "update"];
    assert_eq!(
        run(&update, json!({}), &|_| false).1,
        ["host_1:preupdate", "host_1:update"]
    );
    assert_eq!(run(&update, json!({"force_reinstall": true}), &|_| false).1, anew);
    let cannot = |attempt: &str| attempt == "host_1:preupdate";
    let (verdict, attempts) = run(&update, json!({}), &cannot);
    assert_eq!(
        (verdict, &attempts[1..]),
        (Verdict::Succeeded, anew.map(str::to_owned).as_slice())
    );
    let (verdict, _) = run(&update, json!({"skip_reinstall": true}), &cannot);
    assert!(
        matches!(verdict, Verdict::Failed(why) if why.contains("skip_reinstall prevents reinstalling them: host_1"))
    );
    // It says itself that nothing has to be done.
    assert_eq!(run(&["check_drift"], json!({}), &|_| false).1, ["host_1:check_drift"]);
    assert_eq!(
        run(&["check_drift"], json!({"skip_drift_check": true}), &|_| false).1,
        anew
    );
}

#[test]
fn relationships_between_what_stays_come_and_go() {
    let old = blueprint(&["a", "b", "c"], &[("a", "b")]);
    let new = blueprint(&["a", "b", "c"], &[("a", "c")]);
    let mut deployment = Deployment::new(old.clone(), new.clone(), &[]);
    assert_eq!(deployment.run(&json!({}), &|_| false, WHOLE), Some(Verdict::Succeeded));
    assert_eq!(deployment.attempts, ["a_1:unlink", "a_1:establish"]);
    let links = &row_of(&mut deployment.instances, "a_1")["relationships"];
    assert_eq!(
        links
            .as_array()
            .unwrap()
            .iter()
            .map(|link| &link["target_id"])
            .collect::<Vec<_>>(),
        ["c_1"]
    );
    // An establishment that fails is taken back, and the relationship that went is there again.
    let attempts = std::cell::Cell::new(0);
    let first_fails = |attempt: &str| attempt == "a_1:establish" && attempts.replace(attempts.get() + 1) == 0;
    let mut deployment = Deployment::new(old, new, &[]);
    assert!(matches!(
        deployment.run(&json!({}), &first_fails, WHOLE),
        Some(Verdict::Failed(_))
    ));
    assert_eq!(
        deployment.attempts,
        ["a_1:unlink", "a_1:establish", "a_1:unlink", "a_1:establish"]
    );
}

#[test]
fn what_fails_is_taken_back() {
    let (old, new) = garden();
    let mut deployment = Deployment::new(old.clone(), new, &["host"]);
    let cannot = |attempt: &str| attempt == "cache_1:create";
    let Some(Verdict::Failed(why)) = deployment.run(&json!({}), &cannot, WHOLE) else {
        panic!("it must fail")
    };
    assert!(
        why.contains("cache_1:cloudify.interfaces.lifecycle.create") && why.contains("rolled back"),
        "{why}"
    );
    assert_eq!(deployment.states(), all_started(&old));
    let program = Program::update(json!({}));
    let past: Vec<Phase> = vec![deployment.ended["StartUpdate"].clone()];
    assert!(!program.turns_back(&[]) && program.turns_back(&past) && !program.is_going_back(&past));
}

fn blueprints() -> impl Strategy<Value = Blueprint> {
    const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
    (
        proptest::collection::vec(any::<bool>(), 5),
        proptest::collection::vec(any::<bool>(), 10),
    )
        .prop_map(|(there, links)| {
            let names: Vec<&'static str> = NAMES
                .into_iter()
                .zip(there)
                .filter_map(|(name, there)| there.then_some(name))
                .collect();
            let pairs = NAMES
                .iter()
                .enumerate()
                .flat_map(|(at, source)| NAMES[..at].iter().map(move |target| (*source, *target)));
            let related: Vec<_> = pairs
                .zip(links)
                .filter_map(|(pair, there)| there.then_some(pair))
                .collect();
            let related: Vec<_> = related
                .into_iter()
                .filter(|(a, b)| names.contains(a) && names.contains(b))
                .collect();
            blueprint(&names, &related)
        })
}

proptest! {
    /// Whatever fails, once, and whenever the owner changes: the deployment is wholly what it is to be, or wholly what it was.
    #[test]
    fn an_update_is_whole_or_was_never_there(
        old in blueprints(), new in blueprints(), changed in 0usize..5, failing in 0usize..40, deaths in proptest::collection::vec(0usize..6, 0..4),
        install_first in any::<bool>(),
    ) {
        let both: Vec<&str> = old.nodes.keys().filter(|name| new.nodes.contains_key(*name)).copied().collect();
        let changed: Vec<&str> = both.get(changed).copied().into_iter().collect();
        let parameters = json!({"install_first": install_first});
        let count = std::cell::Cell::new(0);
        let fail = |_: &str| count.replace(count.get() + 1) == failing;
        let mut deployment = Deployment::new(old.clone(), new.clone(), &changed);
        let mut verdict = None;
        for phases in deaths {
            verdict = verdict.or_else(|| deployment.run(&parameters, &fail, phases));
        }
        let verdict = verdict.or_else(|| deployment.run(&parameters, &fail, WHOLE)).unwrap();
        let is_done = verdict == Verdict::Succeeded;
        prop_assert!(is_done || count.get() > failing);
        let expected = if is_done { &new } else { &old };
        prop_assert_eq!(deployment.states(), all_started(expected));
        let (_, rows) = expected.rows();
        for row in rows {
            let id = row["id"].as_str().unwrap();
            let links = |row: &Value| {
                let links = row["relationships"].as_array().unwrap().iter();
                links.map(|link| link["target_id"].as_str().unwrap().to_owned()).collect::<BTreeSet<_>>()
            };
            prop_assert_eq!(links(row_of(&mut deployment.instances, id)), links(&row));
        }
    }
}
