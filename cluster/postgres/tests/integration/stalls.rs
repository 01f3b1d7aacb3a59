//! Tests servers that are running but do not respond.

use std::time::Duration;

use conclave_runtime::process::{Process, Signal, find};
use conclave_status::CauseCode;

use crate::node::{Node, primary_of, start_cluster, wait, wait_until_healthy};

/// Longer than the timeout of the driver's status query, and shorter than a hang.
const SHORT_STALL: Duration = Duration::from_millis(2700);

/// Suspended processes, which resume when this value is dropped.
struct Stall(Vec<Process>);

impl Stall {
    fn of_servers(nodes: &[&Node]) -> Self {
        let mut processes = Vec::new();
        for node in nodes {
            // The postmaster is first, so that it starts no process after the listing.
            let postmaster = postmaster(node);
            postmaster.signal(Signal::SIGSTOP);
            let children = children_of(postmaster);
            children.iter().for_each(|child| child.signal(Signal::SIGSTOP));
            processes.push(postmaster);
            processes.extend(children);
        }
        Self(processes)
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        self.0.iter().for_each(|process| process.signal(Signal::SIGCONT));
    }
}

fn postmaster(node: &Node) -> Process {
    Process::running(node.postmaster().unwrap().as_raw()).unwrap()
}

fn children_of(parent: Process) -> Vec<Process> {
    find(|process| process.parent() == Some(parent.pid))
}

/// Returns the superuser's sessions, which belong to the driver and its probe.
fn driver_sessions(node: &Node) -> Vec<Process> {
    let mut sessions = children_of(postmaster(node));
    sessions.retain(|process| {
        let title = std::fs::read_to_string(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
        title.contains(": conclave postgres ")
    });
    sessions
}

#[test]
fn short_stalls_and_a_lost_driver_session_interrupt_no_transaction() {
    let (_root, [one, two, three]) = start_cluster();
    let all = [&one, &two, &three];
    wait_until_healthy(all);
    let session = two.runtime().block_on(two.session());
    let execute = |statement: &str| two.runtime().block_on(session.batch_execute(statement)).unwrap();
    execute("BEGIN; INSERT INTO t VALUES (1)");
    let primary = all
        .into_iter()
        .find(|node| primary_of(node) == Some(node.consensus.me()));
    let primary = primary.unwrap();
    let epoch = || primary.consensus.state().borrow().database().last_epoch;
    let first_epoch = epoch();

    let terminated = driver_sessions(primary);
    assert!(!terminated.is_empty());
    terminated.iter().for_each(|process| process.signal(Signal::SIGTERM));
    wait("two new sessions of the driver", || {
        !terminated.iter().any(Process::is_running) && driver_sessions(primary).len() >= 2
    });
    for stalled in [&all[..], &[primary]] {
        let stall = Stall::of_servers(stalled);
        std::thread::sleep(SHORT_STALL);
        drop(stall);
        execute("SELECT 1");
        wait_until_healthy(all);
    }

    execute("COMMIT");
    assert_eq!(three.execute("SELECT n FROM t").unwrap(), [1]);
    assert_eq!(epoch(), first_epoch);
}

#[test]
fn a_primary_that_stays_stalled_is_reported_and_replaced() {
    let (_root, [one, two, three]) = start_cluster();
    wait_until_healthy([&one, &two, &three]);
    let stall = Stall::of_servers(&[&one]);

    wait("the report of the hang", || {
        one.database.status().code == Some(CauseCode::PostgresHung)
    });
    wait("another primary", || primary_of(&two) != Some(one.consensus.me()));
    wait("a write", || {
        two.execute("INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING").is_ok()
    });

    drop(stall);
    wait("the old primary to stream", || one.is_streaming());
}

#[test]
fn a_hung_primary_without_a_successor_disconnects_its_clients_and_serves_again_afterwards() {
    let (_root, [one, two, three]) = start_cluster();
    let all = [&one, &two, &three];
    wait_until_healthy(all);
    let epoch = || one.consensus.state().borrow().database().last_epoch;
    let first_epoch = epoch();
    let session = two.runtime().block_on(two.session());
    let uncommitted = session.batch_execute("BEGIN; INSERT INTO t VALUES (1)");
    two.runtime().block_on(uncommitted).unwrap();
    let stall = Stall::of_servers(&all);

    wait("the end of the session", || session.is_closed());
    assert!(all.iter().all(|node| !node.database.status().healthy));

    drop(stall);
    wait("a write", || {
        two.execute("INSERT INTO t VALUES (2) ON CONFLICT DO NOTHING").is_ok()
    });
    assert_eq!(three.execute("SELECT n FROM t").unwrap(), [2]);
    assert_eq!(epoch(), first_epoch);
}
