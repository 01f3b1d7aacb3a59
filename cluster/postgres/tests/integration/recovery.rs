//! Tests a standby that accepts no connections, because it cannot start or has not finished its recovery.

use std::path::PathBuf;
use std::time::Duration;

use conclave_cluster_state::settings::POSTGRES_PARAMETER;
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;

use crate::node::{Node, Setup, start_cluster, start_cluster_with, wait};

/// Long enough for the driver to check a standby that makes no progress several times.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
const MANUAL_EDIT: &str = "# An operator added this line.\n";

fn shut_down(standby: &mut Node) {
    standby.kill_manager();
    kill(standby.postmaster().unwrap(), Signal::SIGINT).unwrap();
    wait("the shutdown of PostgreSQL", || standby.postmaster().is_none());
}

/// Starts a standby that cannot finish its recovery. The manager is then restarted, so that the test need not wait for
/// the minute that the driver allows a server which it has started itself.
fn start_into_recovery(standby: &mut Node) {
    let log = standby.dir.join("postgres/postgres.log");
    std::fs::write(&log, "").unwrap();
    standby.start_manager();
    wait("a rejected connection", || {
        let text = std::fs::read_to_string(&log).unwrap();
        text.contains("the database system is starting up")
    });
    standby.kill_manager();
    standby.start_manager();
}

/// Returns the node's WAL segments, oldest first.
fn wal_segments(node: &Node) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.postgres_data().join("pg_wal")).unwrap();
    let mut segments: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.file_name().unwrap().len() == 24);
    segments.sort();
    segments
}

/// Appends a line to each configuration file, and returns their paths. `ALTER SYSTEM` writes to `postgresql.auto.conf`.
fn edit_configuration(node: &Node) -> [PathBuf; 4] {
    let names = [
        "conclave.conf",
        "postgresql.conf",
        "postgresql.auto.conf",
        "pg_hba.conf",
    ];
    let paths = names.map(|name| node.postgres_data().join(name));
    for path in &paths {
        let text = std::fs::read_to_string(path).unwrap();
        std::fs::write(path, format!("{text}{MANUAL_EDIT}")).unwrap();
    }
    paths
}

#[test]
fn standby_is_not_cloned_during_a_long_recovery() {
    let (_root, [_primary, _other, mut standby]) = start_cluster();
    shut_down(&mut standby);
    // PostgreSQL reads this file before it accepts connections, and a named pipe blocks it there.
    let statistics = standby.postgres_data().join("pg_stat/pgstat.stat");
    std::fs::remove_file(&statistics).unwrap();
    nix::unistd::mkfifo(&statistics, Mode::from_bits_truncate(0o644)).unwrap();
    let edited_files = edit_configuration(&standby);
    start_into_recovery(&mut standby);
    for path in edited_files {
        wait("the start to discard a manual edit", || {
            !std::fs::read_to_string(&path).unwrap().contains(MANUAL_EDIT)
        });
    }
    let postmaster = standby.postmaster();

    std::thread::sleep(RECOVERY_TIME);
    assert_eq!(standby.postmaster(), postmaster, "the recovery was interrupted");
    assert!(!standby.is_streaming(), "the recovery must still be blocked");

    std::fs::write(&statistics, "").unwrap();
    wait("the standby to stream", || standby.is_streaming());
    assert_eq!(standby.postmaster(), postmaster, "the standby was cloned");
}

fn set_parameter(node: &Node, name: &str, value: &str) {
    let command = POSTGRES_PARAMETER.of(name).put(&value.to_owned());
    node.runtime().block_on(node.consensus.propose(command)).unwrap();
}

#[test]
fn standby_that_cannot_start_is_cloned_only_if_its_data_is_the_cause() {
    let (_root, [primary, _other, mut standby]) = start_cluster();
    let kept_data = standby.dir.join("postgres/data.old");
    // The kernel never overcommits huge pages.
    set_parameter(&primary, "huge_pages", "on");
    set_parameter(&primary, "shared_buffers", "7TB");
    wait("the standby to store the parameter", || {
        let settings = std::fs::read_to_string(standby.postgres_data().join("conclave.conf"));
        settings.unwrap().contains("7TB")
    });
    standby.database.restart();
    let log = standby.dir.join("postgres/postgres.log");
    wait("many failed starts", || {
        let text = std::fs::read_to_string(&log).unwrap();
        kept_data.exists() || text.matches("could not map anonymous shared memory").count() >= 20
    });
    assert!(!kept_data.exists(), "intact data was replaced");
    set_parameter(&primary, "work_mem", "9MB");
    wait("the status to show the error and the parameters", || {
        let status = standby.database.status();
        let has_error = status.cause.is_some_and(|cause| cause.contains("shared memory"));
        has_error && status.parameters.wanted.contains_key("work_mem")
    });
    set_parameter(&primary, "shared_buffers", "32MB");
    set_parameter(&primary, "huge_pages", "off");
    wait("the standby to stream", || standby.is_streaming());
    assert!(!kept_data.exists(), "intact data was replaced");

    shut_down(&mut standby);
    std::fs::write(standby.postgres_data().join("global/pg_control"), [0; 8192]).unwrap();
    standby.start_manager();
    wait("the clone to stream", || standby.is_streaming());
    assert!(kept_data.exists());
}

#[test]
fn restarted_manager_does_not_replace_a_copy_that_has_never_started() {
    let (_root, [_primary, _other, mut standby]) = start_cluster();
    shut_down(&mut standby);
    std::fs::write(standby.postgres_data().join("original"), "").unwrap();
    let original = standby.dir.join("postgres/data.old/original");
    // Neither the settings nor the data cause this failure.
    let socket = standby.dir.join("postgres/run/.s.PGSQL.5432");
    std::fs::create_dir(&socket).unwrap();
    standby.start_manager();
    let marker = standby.postgres_data().join("conclave.unstarted-copy");
    wait("the first copy", || marker.exists());

    standby.kill_manager();
    let log = standby.dir.join("postgres/postgres.log");
    std::fs::write(&log, "").unwrap();
    standby.start_manager();
    wait("many failed starts", || {
        let text = std::fs::read_to_string(&log).unwrap();
        text.matches("could not create any Unix-domain sockets").count() >= 20
    });
    assert!(original.exists(), "a second copy has deleted the original data");

    std::fs::remove_dir(&socket).unwrap();
    wait("the copy to start", || standby.is_streaming() && !marker.exists());
}

#[test]
fn standby_whose_recovery_needs_removed_wal_is_cloned() {
    check_clone_after_removed_wal(Setup::default());
}

#[test]
#[ignore = "extended suite `full`; the test above covers small segments"]
fn standby_with_large_segments_is_cloned() {
    check_clone_after_removed_wal(Setup::large_segments());
}

fn check_clone_after_removed_wal(setup: Setup) {
    let (_root, [primary, _other, mut standby]) = start_cluster_with(setup);
    shut_down(&mut standby);
    let needed_segments = wal_segments(&standby);
    let last_needed = wal_segments(&primary).pop().unwrap();
    wait("two more WAL segments", || {
        let write_wal = "SELECT 1 FROM pg_logical_emit_message(true, 'test', repeat('x', 8000000))";
        primary.execute(write_wal).unwrap();
        wal_segments(&primary)
            .iter()
            .filter(|path| **path > last_needed)
            .count()
            >= 2
    });
    let removed_segments = wal_segments(&primary).into_iter().filter(|path| *path <= last_needed);
    for segment in removed_segments.chain(needed_segments) {
        std::fs::remove_file(segment).unwrap();
    }
    start_into_recovery(&mut standby);
    let postmaster = standby.postmaster();

    wait("the standby to stream", || standby.is_streaming());
    assert_ne!(standby.postmaster(), postmaster, "the standby must have been cloned");
}
