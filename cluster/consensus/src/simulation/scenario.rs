//! One simulation run: bootstraps three nodes, runs clients while injecting faults, heals the faults and checks the
//! results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::settings::{self, COPYING_FILES, REPLACED_NODE};
use conclave_cluster_state::{ClusterState, Command, JoinToken, NodeId, NodePorts, Proposal, Response, TokenId};
use conclave_types::CLUSTER_VERSION;
use openraft::BasicNode;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use serde_json::Value;

use super::linearizability::{Action, OPERATIONS_MAX, Operation, is_linearizable};
use super::world::{World, chance, count, random_below, random_millis, report_violation, reset, results, was_applied};
use super::{node, runtime};
use crate::encoding::EncodedProposal;
use crate::member::Member;
use crate::rpc::ProposeOutcome;

const KEYS: u64 = 3;
const CLIENTS: u64 = 4;
const FAULT_PHASE_DURATION: Duration = Duration::from_secs(12);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_TOTAL_NODES: usize = 5;

/// Result of a run.
pub(super) struct Outcome {
    pub(super) seed: u64,
    pub(super) violations: Vec<String>,
    pub(super) counters: BTreeMap<&'static str, u64>,
    /// Hash of every message, election and applied entry, with their times.
    pub(super) trace: u64,
}

/// The operations that clients have performed so far.
#[derive(Default)]
struct History {
    sequence: u64,
    values: u64,
    keys: BTreeMap<u64, Vec<Operation>>,
    acknowledged: Vec<Vec<u8>>,
}

#[derive(Clone, Default)]
struct SharedHistory(Arc<Mutex<History>>);

impl SharedHistory {
    fn with<T>(&self, change: impl FnOnce(&mut History) -> T) -> T {
        change(&mut self.0.lock())
    }

    fn begin(&self) -> u64 {
        self.with(|recorded| {
            recorded.sequence += 1;
            recorded.sequence
        })
    }

    fn end(&self, key: u64, action: Action, started: u64, certain: bool) {
        self.with(|recorded| {
            recorded.sequence += 1;
            let ended = certain.then_some(recorded.sequence);
            recorded
                .keys
                .entry(key)
                .or_default()
                .push(Operation { action, started, ended });
        });
    }

    fn is_full(&self, key: u64) -> bool {
        self.with(|recorded| recorded.keys.entry(key).or_default().len() >= OPERATIONS_MAX - 10)
    }
}

pub(super) fn run_seed(seed: u64, verbose: bool) -> Outcome {
    run_scenario(seed, verbose, inject_random_faults)
}

/// Runs `scenario` on a new group of three nodes.
pub(super) fn run_scenario(seed: u64, verbose: bool, scenario: impl AsyncFnOnce(&World)) -> Outcome {
    runtime::set_seed(seed);
    reset();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        // If virtual time advances while no task can make progress, the simulation itself has deadlocked.
        let world = World::new(verbose);
        world.conditions(|conditions| conditions.delay_ms_max = 2);
        match bootstrap(&world).await {
            Ok(()) => scenario(&world).await,
            Err(reason) => report_violation(format!("failed to bootstrap the group: {reason}")),
        }
        for (node, _) in world.members() {
            node::crash(&world, node);
        }
    });
    drop(runtime);
    let (counters, violations, trace) = results();
    Outcome {
        seed,
        violations,
        counters,
        trace,
    }
}

async fn inject_random_faults(world: &World) {
    run_clients_during(world, inject_fault).await;
}

/// Runs clients while `fault` is called repeatedly, and then checks their history.
pub(super) async fn run_clients_during(world: &World, fault: impl AsyncFn(&World)) {
    let recorder = SharedHistory::default();
    world.conditions(|conditions| {
        conditions.loss_permille = random_below(30);
        conditions.duplicate_permille = random_below(60);
        conditions.delay_ms_max = 1 + random_below(15);
    });
    let deadline = world.elapsed() + FAULT_PHASE_DURATION;
    let clients: Vec<_> = (0..CLIENTS)
        .map(|_| tokio::spawn(client(world.clone(), recorder.clone(), deadline)))
        .collect();
    while world.elapsed() < deadline {
        tokio::time::sleep(random_millis(50, 900)).await;
        fault(world).await;
    }
    heal(world).await;
    for client in clients {
        client.await.expect("a client does not panic");
    }
    converge(world, &recorder).await;
    check_history(&recorder);
}

pub(super) async fn propose(member: &Member, command: Command) -> Result<Response, String> {
    member
        .consensus
        .propose(command)
        .await
        .map_err(|error| error.to_string())
}

/// Registers another node with the group and returns its ID.
pub(super) async fn register(member: &Member, name: &str) -> Result<u64, String> {
    let token = JoinToken {
        id: TokenId(name.into()),
        secret_hash: "hash".into(),
        expires_at: jiff::Timestamp::MAX,
    };
    propose(member, Command::CreateToken(token)).await?;
    let command = Command::RegisterNode {
        token: TokenId(name.into()),
        secret_hash: "hash".into(),
        node_name: name.into(),
        address: name.into(),
        ports: NodePorts::default(),
    };
    match propose(member, command).await? {
        Response::Registered(id) => Ok(id.0),
        other => Err(format!("{other:?}")),
    }
}

async fn bootstrap(world: &World) -> Result<(), String> {
    node::start(world, 1).await;
    let (member, _) = world.target(1).ok_or("node 1 is not running")?;
    let members = BTreeMap::from([(1, BasicNode::new("node1:8300"))]);
    let initialized = member.raft.initialize(members).await;
    initialized.map_err(|error| error.to_string())?;
    let command = Command::Bootstrap {
        cluster_id: "simulation".into(),
        ca_certificate: String::new(),
        sealed_ca_key: Vec::new(),
        node_name: "node1".into(),
        address: "node1".into(),
        ports: NodePorts::default(),
        settings: [settings::CLUSTER_VERSION.entry(&CLUSTER_VERSION)].into(),
    };
    propose(&member, command).await?;
    node::take_image(world, 1);
    for name in ["node2", "node3"] {
        let id = register(&member, name).await?;
        node::start(world, id).await;
        propose(&member, COPYING_FILES.of(id).clear()).await?;
    }
    let deadline = world.elapsed() + CONVERGENCE_TIMEOUT;
    while member.consensus.voters().is_none_or(|voters| voters.len() != 3) {
        if world.elapsed() > deadline {
            return Err("timed out waiting for three voters".into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Runs a client that performs one operation at a time, each on a random node.
async fn client(world: World, recorder: SharedHistory, deadline: Duration) {
    while world.elapsed() < deadline {
        tokio::time::sleep(random_millis(5, 150)).await;
        let key = random_below(KEYS);
        let members = world.members();
        if members.is_empty() || recorder.is_full(key) {
            continue;
        }
        let (_, member) = &members[usize::try_from(random_below(members.len() as u64)).unwrap_or(0)];
        if chance(500) {
            write(&world, &recorder, member, key).await;
        } else {
            read(&world, &recorder, member, key).await;
        }
    }
}

/// Proposes a write and retries it on random nodes with the same request ID, until it is acknowledged or the client
/// times out.
async fn write(world: &World, recorder: &SharedHistory, first: &Member, key: u64) -> bool {
    let value = recorder.with(|recorded| {
        recorded.values += 1;
        recorded.values
    });
    let command = Command::PutSetting {
        key: format!("key-{key}"),
        value: Value::from(value),
    };
    let (request, at) = (first.consensus.stamp_source)();
    let proposal = Proposal {
        after: first.consensus.applied(),
        ..Proposal::new(request, at, command)
    };
    let encoded = EncodedProposal::new(&proposal).expect("the proposal can be encoded");
    let started = recorder.begin();
    let deadline = world.elapsed() + random_millis(200, 3000);
    let mut member = first.clone();
    let mut sent = false;
    while world.elapsed() < deadline {
        let remaining = deadline.saturating_sub(world.elapsed());
        sent = true;
        let leader = member.consensus.leadership().borrow().leader;
        match tokio::time::timeout(remaining, member.consensus.try_propose(leader, &encoded)).await {
            Ok(ProposeOutcome::Applied(Response::Done)) => {
                recorder.end(key, Action::Write(value), started, true);
                recorder.with(|recorded| recorded.acknowledged.push(encoded.0.to_vec()));
                return true;
            }
            Ok(ProposeOutcome::Applied(other)) => {
                report_violation(format!("unexpected response to a write: {other:?}"))
            }
            Ok(ProposeOutcome::NotLeader | ProposeOutcome::Failed(_)) | Err(_) => {}
        }
        tokio::time::sleep(random_millis(5, 60)).await;
        let members = world.members();
        if let Some((_, other)) = members.get(usize::try_from(random_below(members.len() as u64)).unwrap_or(0)) {
            member = other.clone();
        }
    }
    if sent {
        count("write of unknown outcome");
        recorder.end(key, Action::Write(value), started, false);
    }
    false
}

async fn read(world: &World, recorder: &SharedHistory, member: &Member, key: u64) -> bool {
    let started = recorder.begin();
    let me = member.consensus.me().0;
    let incarnation = world.node(me, |slot| slot.incarnation);
    let Ok(state) = member.consensus.linearizable().await else {
        return false;
    };
    // If the node crashed during the read, no client would have received the response.
    if world.node(me, |slot| slot.incarnation) != incarnation {
        return false;
    }
    let value = value_of(&state, key);
    recorder.end(key, Action::Read(value), started, true);
    true
}

fn value_of(state: &ClusterState, key: u64) -> u64 {
    let value = state.settings().get(&format!("key-{key}"));
    value.and_then(Value::as_u64).unwrap_or(0)
}

fn random_node(world: &World) -> u64 {
    let nodes = world.nodes();
    nodes[usize::try_from(random_below(nodes.len() as u64)).unwrap_or(0)]
}

/// Restarts a node after a delay.
fn restart_after(world: &World, node: u64, after: Duration) {
    let world = world.clone();
    tokio::spawn(async move {
        tokio::time::sleep(after).await;
        if world.nodes().contains(&node) && world.target(node).is_none() {
            node::start(&world, node).await;
        }
    });
}

async fn inject_fault(world: &World) {
    let one = random_node(world);
    let other = random_node(world);
    match random_below(16) {
        0..=2 => {
            node::crash(world, one);
            restart_after(world, one, random_millis(10, 3000));
        }
        3 => {
            for node in world.nodes() {
                node::crash(world, node);
                restart_after(world, node, random_millis(10, 1500));
            }
        }
        4 => {
            world.log(|| format!("node {one} is isolated"));
            let nodes = world.nodes();
            world.conditions(|conditions| {
                for node in nodes.into_iter().filter(|node| *node != one) {
                    conditions.cut.extend([(one, node), (node, one)]);
                }
            });
        }
        5 if one != other => {
            count("one-way cut");
            world.log(|| format!("messages from {one} to {other} are dropped"));
            world.conditions(|conditions| conditions.cut.insert((one, other)));
        }
        6 => {
            count("one-way cut");
            world.log(|| format!("all messages from {one} are dropped"));
            let nodes = world.nodes();
            world.conditions(|conditions| conditions.cut.extend(nodes.into_iter().map(|node| (one, node))));
        }
        7 => {
            world.log(|| format!("the link between {one} and {other} is cut"));
            world.conditions(|conditions| conditions.cut.extend([(one, other), (other, one)]));
        }
        8 | 9 => {
            world.log(|| "all links are restored".into());
            world.conditions(|conditions| {
                conditions.cut.clear();
                conditions.blocked_ports.clear();
                conditions.max_message_bytes.clear();
            });
        }
        10 => {
            world.log(|| format!("node {one} is stopped for a while"));
            world.conditions(|conditions| conditions.held.insert(one));
            let world = world.clone();
            tokio::spawn(async move {
                tokio::time::sleep(random_millis(100, 1500)).await;
                world.conditions(|conditions| conditions.held.remove(&one));
            });
        }
        11 => {
            world.conditions(|conditions| {
                conditions.loss_permille = random_below(80);
                conditions.delay_ms_max = 1 + random_below(30);
            });
            let skew = i64::try_from(random_below(7_200_000)).unwrap_or(0) - 3_600_000;
            world.node(one, |slot| slot.skew_ms = skew);
        }
        12 => {
            count("blocked port");
            world.log(|| format!("the port of node {one} is blocked"));
            world.conditions(|conditions| conditions.blocked_ports.insert(one));
        }
        13 => {
            count("hung disk");
            world.log(|| format!("the disk of node {one} hangs for a while"));
            world.node(one, |slot| slot.is_disk_hung = true);
            let world = world.clone();
            tokio::spawn(async move {
                tokio::time::sleep(random_millis(500, 4000)).await;
                if world.nodes().contains(&one) {
                    world.node(one, |slot| slot.is_disk_hung = false);
                }
            });
        }
        14 => {
            world.log(|| format!("large messages from and to node {one} are dropped"));
            world.conditions(|conditions| conditions.max_message_bytes.insert(one, 400));
        }
        _ => {
            if chance(700) {
                transfer_leadership(world, one);
            } else {
                replace_node(world);
            }
        }
    }
}

/// Starts a leadership transfer in the background.
fn transfer_leadership(world: &World, to: u64) {
    for (node, member) in world.members() {
        if node != to && member.consensus.leadership().borrow().is_leader {
            world.log(|| format!("{node} transfers the leadership to {to}"));
            tokio::spawn(async move {
                if member.consensus.transfer_leader(NodeId(to)).await.is_ok() {
                    count("leadership handed over");
                }
            });
            return;
        }
    }
}

/// Joins a node with a new ID, then removes a random other node.
fn replace_node(world: &World) {
    if world.nodes().len() >= MAX_TOTAL_NODES {
        return;
    }
    let Some((_, member)) = world.members().into_iter().next() else {
        return;
    };
    let world = world.clone();
    let name = format!("later-{}", random_below(1_000_000));
    tokio::spawn(async move {
        let Ok(id) = register(&member, &name).await else { return };
        world.log(|| format!("node {id} joins"));
        node::start(&world, id).await;
        tokio::time::sleep(random_millis(200, 1500)).await;
        let removed = random_node(&world);
        let can_remove = removed != id && exchange(&member, id, removed).await.is_ok();
        if can_remove && propose(&member, Command::RemoveNode(NodeId(removed))).await.is_ok() {
            world.log(|| format!("node {removed} was removed"));
            count("node replaced");
        }
    });
}

/// Makes a new node count instead of an old one, and waits until the old one has lost its vote.
async fn exchange(member: &Member, new: u64, old: u64) -> Result<(), String> {
    propose(member, REPLACED_NODE.of(new).put(&NodeId(old))).await?;
    propose(member, COPYING_FILES.of(new).clear()).await?;
    for _ in 0..50 {
        if member
            .consensus
            .voters()
            .is_some_and(|voters| !voters.contains(&NodeId(old)))
        {
            count("voters exchanged");
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err("the old node still votes".into())
}

async fn heal(world: &World) {
    world.log(|| "healing".into());
    world.conditions(|conditions| {
        conditions.cut.clear();
        conditions.blocked_ports.clear();
        conditions.max_message_bytes.clear();
        conditions.loss_permille = 0;
        conditions.duplicate_permille = 0;
        conditions.delay_ms_max = 2;
    });
    // This delay lets pending restarts finish first.
    tokio::time::sleep(Duration::from_secs(4)).await;
    world.conditions(|conditions| conditions.held.clear());
    for node in world.nodes() {
        if world.target(node).is_none() {
            node::start(world, node).await;
        }
    }
}

/// Checks that the healed group serves requests again and that all nodes reach the same state.
async fn converge(world: &World, recorder: &SharedHistory) {
    let deadline = world.elapsed() + CONVERGENCE_TIMEOUT;
    loop {
        if world.elapsed() > deadline {
            for (node, member) in world.members() {
                world.log(|| {
                    format!(
                        "metrics of node {node}: {}",
                        member.raft.metrics().borrow_watched().clone()
                    )
                });
            }
            return report_violation(format!(
                "no agreement within {} s of healing",
                CONVERGENCE_TIMEOUT.as_secs()
            ));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        // Removed nodes stop receiving entries, so only the nodes in the leader's state are compared.
        let members = world.members();
        let leader = members
            .iter()
            .find(|(_, member)| member.consensus.leadership().borrow().is_leader);
        let Some((_, leader)) = leader else { continue };
        let Ok(state) = leader.consensus.linearizable().await else {
            continue;
        };
        let current_members: Vec<Member> = members
            .iter()
            .filter(|(node, _)| state.nodes().contains_key(&NodeId(*node)))
            .map(|(_, member)| member.clone())
            .collect();
        if current_members.is_empty() || !write(world, recorder, &current_members[0], 0).await {
            continue;
        }
        let mut read_all = true;
        for key in 0..KEYS {
            for member in &current_members {
                read_all &= read(world, recorder, member, key).await;
            }
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        let states: Vec<_> = current_members
            .iter()
            .map(|member| member.consensus.state().borrow().clone())
            .collect();
        if read_all && states.windows(2).all(|pair| pair[0] == pair[1]) {
            for node in world.nodes() {
                if !state.nodes().contains_key(&NodeId(node)) {
                    node::crash(world, node);
                    world.remove_node(node);
                }
            }
            return;
        }
    }
}

fn check_history(recorder: &SharedHistory) {
    recorder.with(|recorded| {
        for (key, history) in &recorded.keys {
            if history.len() <= OPERATIONS_MAX && !is_linearizable(history) {
                report_violation(format!("key {key} is not linearizable: {history:?}"));
            }
        }
        for bytes in &recorded.acknowledged {
            if !was_applied(bytes) {
                report_violation("an acknowledged proposal was applied nowhere".into());
            }
        }
    });
}
