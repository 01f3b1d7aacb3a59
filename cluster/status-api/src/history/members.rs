//! The events of joins, removals and other irreversible steps.

use conclave_cluster_state::settings::{
    DATABASE_ACCEPTANCE, DATABASE_REBUILD, JOIN_ATTEMPT, LEAVING_NODE, REUSABLE_TOKEN,
};
use conclave_cluster_state::{Origin, RequestTopic, Trigger};
use conclave_consensus::{IrreversibleStep, StepKind};
use jiff::SignedDuration;

use super::EventKind;
use super::changes::{Changes, LeaderView};
use super::joins::OpenJoin;

/// The steps after which a cluster has other members, another leader and another primary.
const CREATIONS: [StepKind; 3] = [
    StepKind::ClusterRecovered,
    StepKind::ClusterRestored,
    StepKind::BackupRestored,
];
/// A step that a manager takes within this time after a request for it belongs to that request.
const REQUEST_VALIDITY: SignedDuration = SignedDuration::from_hours(1);

impl Changes<'_> {
    pub(super) fn record_steps(&mut self, steps: &[IrreversibleStep]) {
        for step in steps {
            let origin = self.step_origin(step);
            if CREATIONS.iter().any(|kind| kind.name() == step.kind) {
                self.creation = Some(origin.clone());
            }
            let event = self.add(EventKind::IrreversibleStep, &step.subject, step.text.clone(), origin);
            event.at = step.at;
            event.step = Some(step.kind.clone());
        }
    }

    /// Returns the origin of the latest restore or recovery.
    pub(super) fn restore_origin(&self) -> Option<Origin> {
        let steps = IrreversibleStep::all(self.state).flatten();
        let creations = steps.filter(|step| CREATIONS.iter().any(|kind| kind.name() == step.kind));
        creations.max_by_key(|step| step.at)?.origin
    }

    fn step_origin(&self, step: &IrreversibleStep) -> Origin {
        let origin = step.origin.clone().or_else(|| self.request_for(step));
        origin.unwrap_or(Origin::new(Trigger::Automatic))
    }

    /// Returns the request that a manager has carried out with this step.
    fn request_for(&self, step: &IrreversibleStep) -> Option<Origin> {
        let key = if step.kind == StepKind::DatabaseAccepted.name() {
            DATABASE_ACCEPTANCE.key().to_owned()
        } else if step.kind == StepKind::DatabaseReplaced.name() {
            let node = self.state.nodes().values().find(|node| node.name == step.subject)?;
            DATABASE_REBUILD.of(node.id).key().to_owned()
        } else if step.kind == StepKind::NodeRemoved.name() {
            // A manager removes a node automatically only for a replacement, which the latest join has requested.
            return Some(self.latest_join_origin());
        } else {
            return None;
        };
        let request = self.state.latest_request(RequestTopic::Setting(&key))?;
        (step.at.duration_since(request.at) < REQUEST_VALIDITY).then_some(request.origin)
    }

    fn latest_join_origin(&self) -> Origin {
        let settings = self.state.settings().range(JOIN_ATTEMPT.prefix().to_owned()..);
        let names = settings.map_while(|(key, _)| key.strip_prefix(JOIN_ATTEMPT.prefix()));
        let is_joining = |name: &&str| {
            let member = self.state.nodes().values().find(|node| node.name == *name);
            member.is_none_or(|node| !node.alive || self.state.data_nodes().replacements.contains_key(&node.id))
        };
        let origins: Vec<Origin> = names.filter(is_joining).map(|name| self.join_origin(name)).collect();
        match origins.split_first() {
            Some((first, others)) if others.iter().all(|other| other == first) => first.clone(),
            _ => Origin::new(Trigger::Command).because("a join with --replace"),
        }
    }

    /// Returns the origin of a join. Its account is the one that has created the join token.
    pub(super) fn join_origin(&self, name: &str) -> Origin {
        let origin = Origin::new(Trigger::Command);
        match self.token_creator(name) {
            Some(creator) => origin
                .by_account_of(&creator)
                .because("a join with that account's token"),
            None => origin.because("a join with a token"),
        }
    }

    fn token_creator(&self, joining_node: &str) -> Option<Origin> {
        let token = self.state.setting(&JOIN_ATTEMPT.of(joining_node)).ok()??.token_id;
        let request = match token.ticket_of() {
            Some(reusable) => {
                let own = self
                    .state
                    .latest_request(RequestTopic::Setting(REUSABLE_TOKEN.of(reusable).key()));
                // A token that the cluster was created with has no request of its own.
                own.or_else(|| self.state.latest_request(RequestTopic::ClusterCreation))
            }
            None => self.state.latest_request(RequestTopic::JoinToken(&token)),
        };
        Some(request?.origin).filter(|origin| origin.account.is_some())
    }

    pub(super) fn removal_origin(&self, name: &str) -> Option<Origin> {
        let mut steps = IrreversibleStep::all(self.state).flatten();
        let step = steps.find(|step| step.kind == StepKind::NodeRemoved.name() && step.subject == name)?;
        Some(self.step_origin(&step))
    }

    /// Returns the origin of the handover of a leader that is being removed.
    pub(super) fn handover_for_removal(&self, former: &str) -> Option<Origin> {
        let Some(node) = self.state.nodes().values().find(|node| node.name == former) else {
            return self.removal_origin(former);
        };
        let is_leaving = node.alive && self.state.setting(&LEAVING_NODE) == Ok(Some(node.id));
        is_leaving.then(|| Origin::new(Trigger::Automatic).because(format!("{former} is leaving the cluster")))
    }

    pub(super) fn record_members(&mut self, leader: &LeaderView<'_>) {
        let state = self.state;
        let ids = state.nodes().values().map(|node| (node.name.clone(), node.id));
        let former_ids = std::mem::replace(&mut self.summary.node_ids, ids.collect());
        let is_member = |name: &String| {
            let id = self.summary.node_ids.get(name);
            id.is_some_and(|id| former_ids.get(name).is_none_or(|former| former == id))
        };
        let is_first_pass = self.summary.nodes.is_empty();
        let (known, removed): (Vec<String>, Vec<String>) = self.summary.nodes.keys().cloned().partition(is_member);
        for name in &removed {
            self.summary.nodes.remove(name);
            self.summary.stops.remove(name);
            let origin = self.creation.clone().or_else(|| self.removal_origin(name));
            let text = format!("{name} was removed from the cluster");
            self.add(EventKind::NodeRemoved, name, text, origin.clone().unwrap_or_default());
            self.summary.membership_origin = origin;
        }
        for node in state.nodes().values().filter(|node| !known.contains(&node.name)) {
            // The only node of a new or restored cluster was not admitted with a token.
            let is_founder = node.name == leader.name && (is_first_pass || state.nodes().len() == 1);
            // A new node that has not started yet is not down.
            self.summary.nodes.insert(node.name.clone(), true);
            self.record_join(&node.name, is_founder);
        }
        if let Some(after) = &leader.voters {
            self.record_voters(after);
        }
    }

    fn record_join(&mut self, name: &str, is_founder: bool) {
        let origin = match is_founder {
            true => self.creation.clone().unwrap_or_default(),
            false => self.join_origin(name),
        };
        let text = format!("{name} joined the cluster");
        self.add(EventKind::NodeJoined, name, text, origin.clone());
        if !is_founder {
            let evidence = "the node had a valid join token, and no member had its name or address";
            let text = IrreversibleStep::describe(&format!("{name} was admitted"), evidence);
            self.add_step(StepKind::NodeAdmitted, name, text, origin.clone());
            let join = OpenJoin {
                at: self.now,
                origin: origin.clone(),
            };
            self.summary.joins.insert(name.to_owned(), join);
        }
        self.summary.membership_origin = Some(origin);
    }

    fn record_voters(&mut self, after: &[String]) {
        let before = self.summary.voters.replace(after.to_vec());
        let Some(before) = before.filter(|before| before != after) else {
            return;
        };
        let action = format!("the voters changed from {} to {}", before.join(", "), after.join(", "));
        let evidence = "an operator changed the members, and every new voter had caught up with the Raft log";
        // A node can lose its vote before its removal is committed, and so before that has an origin.
        let origin = match self.state.data_nodes().leaving {
            Some(_) => None,
            None => self.summary.membership_origin.clone(),
        };
        let text = IrreversibleStep::describe(&action, evidence);
        let origin = origin.unwrap_or(Origin::new(Trigger::Automatic));
        self.add_step(StepKind::VotersChanged, "cluster", text, origin);
    }

    /// Adds a step that cannot be committed without its evidence, and so needs no record of its own.
    fn add_step(&mut self, kind: StepKind, subject: &str, text: String, origin: Origin) {
        self.add(EventKind::IrreversibleStep, subject, text, origin).step = Some(kind.name().to_owned());
    }
}
