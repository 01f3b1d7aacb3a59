//! New connections during a planned move of the virtual IP.

use std::time::{Duration, Instant};

use conclave_runtime::Tasks;
use tokio::net::TcpStream;

use super::testbed::{Testbed, with_testbed};

/// The interval is shorter than any move, so each move defers a connection.
const CONNECT_INTERVAL: Duration = Duration::from_millis(10);
/// On a busy machine, a move can take longer than the client waits before it repeats its SYN.
const MAX_MOVES: usize = 6;

/// Returns the number of repeated SYN packets in the test's network namespace.
fn syn_retransmissions() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/net/netstat").unwrap();
    let mut lines = text.lines().filter(|line| line.starts_with("TcpExt:"));
    let names = lines.next().unwrap().split(' ');
    let values = lines.next().unwrap().split(' ');
    let (_, count) = names.zip(values).find(|(name, _)| *name == "TCPSynRetrans").unwrap();
    count.parse().unwrap()
}

/// Moves the address while a client keeps opening connections, and returns the longest time that one took.
async fn move_while_connecting(bed: &Testbed<'_>) -> Duration {
    let holder = bed.wait_for_leader_to_hold().await;
    let next = holder % 3 + 1;
    let tasks = Tasks::new("client");
    let shutdown = tasks.shutdown();
    let address = bed.address.clone();
    let client = tasks.spawn("connections", async move {
        let mut slowest = Duration::ZERO;
        while shutdown.sleep(CONNECT_INTERVAL).await {
            let started = Instant::now();
            TcpStream::connect((address.as_str(), 443)).await.unwrap();
            slowest = slowest.max(started.elapsed());
        }
        slowest
    });
    bed.conclave(holder, &format!("cluster set-active node{next}"));
    bed.wait_for_holder(next, |node| node == next).await;
    tasks.request_stop();
    client.join().await.unwrap()
}

async fn check_move_without_retransmission(bed: &Testbed<'_>) {
    bed.set_address(&bed.address).unwrap();
    for _ in 0..MAX_MOVES {
        let before = syn_retransmissions();
        let slowest = move_while_connecting(bed).await;
        eprintln!("the slowest connection during the move took {slowest:.2?}");
        if syn_retransmissions() == before {
            return;
        }
    }
    bed.fail("the client had to repeat a SYN in every move");
}

#[test]
#[ignore = "extended suite `full`; a regular test shows that a move fails no request"]
fn deferred_ipv4_connections_reach_the_next_holder() {
    with_testbed("192.0.2.", check_move_without_retransmission);
}

#[test]
#[ignore = "extended suite `full`; a regular test shows that a move fails no request"]
fn deferred_ipv6_connections_reach_the_next_holder() {
    with_testbed("2001:db8::", check_move_without_retransmission);
}

#[test]
#[ignore = "extended suite `full`; regular tests cover drills and the virtual IP"]
fn a_drill_measures_through_the_virtual_ip() {
    with_testbed("192.0.2.", async |bed| {
        bed.set_address(&bed.address).unwrap();
        bed.wait_for_leader_to_hold().await;
        let drill = [
            "drill",
            "--yes",
            "--max-pause",
            "60",
            "switchover:standby",
            "cut:primary",
        ];
        let report = bed.test.conclave(1, &drill).unwrap_or_else(|error| bed.fail(&error));
        for index in 0..2 {
            let step = &report["steps"][index];
            eprintln!("{step}");
            assert!(step["user_writes"]["acknowledged"].as_u64() > Some(0), "{report}");
        }
    });
}
