//! A simulated node: the real member code on a simulated disk.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::RequestId;
use conclave_runtime::Tasks;
use conclave_wal::{Disk, MemoryDisk, Options};
use futures::future::BoxFuture;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use super::network::SimNetwork;
use super::runtime::next_random;
use super::world::{
    CLONE_OFFSET, Origin, World, chance, may_lose_entries, random_below, random_millis, record_leader, require,
};
use crate::compaction::CompactionPolicy;
use crate::guard::{Guard, Participation};
use crate::log_store::{LogStore, Writer};
use crate::member::{self, MemberComponents, Storage};
use crate::offload::Offload;
use crate::snapshot::SnapshotStore;
use crate::startup::{Profile, config};

/// The limits are small so that a run includes segment rotations, snapshots and purges.
const OPTIONS: Options = Options { segment_bytes: 4096 };
const POLICY: CompactionPolicy = CompactionPolicy {
    retained_entries: 20,
    retained_bytes: 1 << 20,
    growth_bytes_min: 1 << 20,
    growth_bytes_max: 1 << 20,
    growth_entries: 40,
};

/// Starts a node from the contents of its disk.
pub(super) async fn start(world: &World, node: u64) {
    let (disk, me) = world.node(node, |slot| {
        slot.incarnation += 1;
        let me = Origin {
            node,
            incarnation: slot.incarnation,
        };
        (slot.disk.clone(), me)
    });
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let (snapshots, current) =
        SnapshotStore::open(Arc::clone(&disk), Path::new("/raft"), false).expect("snapshots open");
    let (log, writer) = LogStore::open(disk, Path::new("/raft/log"), OPTIONS).expect("the log opens");
    tokio::spawn(run_log_writer(writer, world.clone(), me));
    let node_id = node % CLONE_OFFSET;
    let kept_logs = world.node(node, |slot| slot.kept_logs.clone());
    kept_logs
        .restore_term(log.clone(), node_id)
        .await
        .expect("the term is saved");
    let guard = Guard::new(next_random(), log.clone());
    let network = SimNetwork {
        guard: guard.clone(),
        world: world.clone(),
        me,
    };
    let clock = world.clone();
    let components = MemberComponents {
        node_id,
        guard: guard.clone(),
        data_dir: None,
        kept_logs,
        config: config(Profile::Lan, "simulation").expect("the configuration is valid"),
        network: network.clone(),
        peers: Arc::new(network),
        storage: Storage {
            log,
            snapshots,
            current,
        },
        offload: Offload::Inline,
        policy: POLICY,
        stamp_source: Arc::new(move || {
            let request = u128::from(next_random()) << 64 | u128::from(next_random());
            (RequestId(uuid::Uuid::from_u128(request)), wall_clock(&clock, node))
        }),
        report: Arc::new(|| serde_json::Value::Null),
        timings: crate::timings::Timings::default(),
    };
    let tasks = Tasks::new("node");
    let member = member::start(components, &tasks)
        .await
        .expect("a member starts from the files left by a crash");
    tokio::spawn(supervise(world.clone(), me, member.raft.clone(), guard));
    world.node(node, |slot| {
        slot.member = Some(member);
        slot.tasks = Some(tasks);
    });
    world.log(|| format!("node {node} starts"));
}

/// Observes a node until its Raft stops, and restarts the node if its guard has requested that.
fn supervise(world: World, me: Origin, raft: crate::state_machine::Raft, guard: Guard) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        report_leadership(raft, me.node).await;
        if !world.is_current(me) {
            return;
        }
        let participation = guard.participation();
        world.log(|| format!("node {} stops: {participation:?}", me.node));
        match participation {
            Participation::Superseded => crash(&world, me.node),
            Participation::Diverged(lost) => {
                require(may_lose_entries(), "no committed entry is lost");
                crash(&world, me.node);
                world.node(me.node, |slot| {
                    slot.disk = MemoryDisk::default();
                    slot.kept_logs.add_simulated(lost);
                });
            }
            _ => return require(false, "Raft does not crash"),
        }
        start(&world, me.node).await;
    })
}

fn copy_disk(disk: &MemoryDisk) -> std::io::Result<MemoryDisk> {
    let copy = MemoryDisk::default();
    for dir in ["/raft", "/raft/log"].map(Path::new) {
        for name in disk.list(dir)? {
            let path = dir.join(name);
            let source = disk.open(&path)?;
            let mut bytes = vec![0; source.len()? as usize];
            source.read_at(0, &mut bytes)?;
            let target = copy.create(&path)?;
            target.write_at(0, &bytes)?;
            target.sync()?;
        }
        copy.sync_dir(dir)?;
    }
    Ok(copy)
}

pub(super) fn take_image(world: &World, node: u64) {
    world.node(node, |slot| {
        slot.image = copy_disk(&slot.disk).expect("the disk is readable")
    });
}

/// Stops a node, and replaces its disk with its image.
pub(super) fn revert(world: &World, node: u64) {
    crash(world, node);
    world.log(|| format!("the disk of node {node} is reverted"));
    world.node(node, |slot| slot.disk = std::mem::take(&mut slot.image));
}

/// Returns the node's wall clock time, including its clock skew.
fn wall_clock(world: &World, node: u64) -> jiff::Timestamp {
    let skew = world.node(node, |slot| slot.skew_ms);
    let now = i64::try_from(world.elapsed().as_millis()).unwrap_or(0) + 1_700_000_000_000 + skew;
    jiff::Timestamp::from_millisecond(now).expect("the timestamp is in range")
}

async fn report_leadership(raft: crate::state_machine::Raft, node: u64) {
    let mut server_metrics = raft.server_metrics();
    loop {
        {
            let now = server_metrics.borrow_and_update();
            if now.state == ServerState::Leader {
                record_leader(node, now.vote.leader_id.term);
            }
        }
        if server_metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Runs the log writer. Writes and syncs take simulated time, and the node may crash between them.
async fn run_log_writer(mut writer: Writer, world: World, me: Origin) {
    while let Some(first) = writer.next().await {
        let stall = if chance(10) {
            random_millis(50, 400)
        } else {
            random_millis(0, 2)
        };
        tokio::time::sleep(stall).await;
        if world.is_current(me) {
            tokio::time::sleep(world.node(me.node, |slot| slot.write_delay)).await;
        }
        while world.is_current(me) && world.node(me.node, |slot| slot.is_disk_hung) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        if !world.is_current(me) {
            return;
        }
        let mut batch = writer.write_pending(first);
        tokio::time::sleep(random_millis(0, 2)).await;
        if !world.is_current(me) {
            return;
        }
        writer.sync_pending(&mut batch);
        writer.acknowledge_pending(batch);
    }
}

/// Crashes a node, simulating either a power loss or SIGKILL.
pub(super) fn crash(world: &World, node: u64) {
    let (member, tasks, disk) = world.node(node, |slot| {
        slot.incarnation += 1;
        (slot.member.take(), slot.tasks.take(), slot.disk.clone())
    });
    let Some(member) = member else { return };
    super::count("crash");
    let is_power_loss = chance(600);
    world.log(|| {
        format!(
            "node {node} {}",
            if is_power_loss { "loses power" } else { "is killed" }
        )
    });
    if is_power_loss {
        let lose_all = chance(300);
        disk.crash(lose_all, &mut random_below);
    } else {
        disk.crash_process();
    }
    // The old incarnation's remaining tasks have no effect: they can no longer write to the disk, and their messages
    // are dropped.
    tokio::spawn(async move {
        if let Some(tasks) = tasks {
            tasks.stop(Duration::ZERO).await;
        }
        let _ended = member.raft.shutdown().await;
    });
}
