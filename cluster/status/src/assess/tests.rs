//! Tests of the assessment, on changed copies of a healthy cluster.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::example::{assessed, record, report, stop};

/// Replaces the details of a node's component, as they are sent between nodes.
fn set_details(status: &mut ClusterStatus, id: u64, name: &str, details: Value) {
    let part = json!({"healthy": true, "since": Timestamp::UNIX_EPOCH, "details": details});
    set_component(status, id, name, part);
}

fn set_component(status: &mut ClusterStatus, id: u64, name: &str, part: Value) {
    let node = &mut status.nodes[id as usize - 1];
    let mut changed = json!(node.report);
    changed["parts"][name] = part;
    *node = NodeStatus::from_report(&record(id), Ok(serde_json::from_value(changed).unwrap()), None, id == 1);
}

fn server(status: &mut ClusterStatus, id: usize) -> &mut crate::details::Observation {
    let report = status.nodes[id - 1].report.as_mut().unwrap();
    match report.parts.postgres.as_mut().unwrap().details.as_mut().unwrap() {
        PostgresDetails::Managed(details) => &mut details.observation,
        PostgresDetails::External(_) => panic!("the example has no external database"),
    }
}

fn summary(status: &ClusterStatus) -> (Health, usize, Vec<&'static str>) {
    let codes = status.causes.iter().map(|cause| cause.code.as_str());
    (status.status, status.failure_tolerance, codes.collect())
}

#[test]
fn last_seen_is_the_latest_heartbeat_or_unknown() {
    let status = assessed(3, |status, _| {
        set_details(
            status,
            1,
            "links",
            json!({"node2": {"for_ms": 5}, "node3": {"silent_ms": 25_000}}),
        );
        set_details(status, 2, "links", json!({"node3": {"silent_ms": 15_000}}));
    });
    let now = status.report("node2").unwrap().clock;
    assert_eq!(now.duration_since(status.last_seen("node3").unwrap()).as_secs(), 15);
    assert_eq!(status.last_seen("node2"), None);
}

#[test]
fn failure_tolerance_counts_the_spare_nodes() {
    let unchanged = |size| summary(&assessed(size, |_, _| {}));
    assert_eq!(unchanged(1), (Health::Healthy, 0, vec![]));
    assert_eq!(unchanged(2), (Health::Degraded, 0, vec!["no_redundancy"]));
    assert_eq!(unchanged(3), (Health::Healthy, 1, vec![]));
    assert_eq!(unchanged(5), (Health::Healthy, 2, vec![]));
    let one_down = |size| summary(&assessed(size, |status, _| stop(status, 2)));
    assert_eq!(one_down(5), (Health::Degraded, 1, vec!["node_unreachable"]));
    assert_eq!(
        one_down(3),
        (Health::Degraded, 0, vec!["node_unreachable", "no_redundancy"])
    );
}

#[test]
fn a_flapping_node_does_not_make_its_peers_look_unstable() {
    let unstable = json!({"recent_disconnections": 3});
    let status = assessed(3, |status, _| {
        set_details(status, 1, "links", json!({"node2": {}, "node3": unstable}));
        set_details(status, 2, "links", json!({"node1": {}, "node3": unstable}));
        set_details(status, 3, "links", json!({"node1": unstable, "node2": unstable}));
    });
    assert_eq!(summary(&status), (Health::Degraded, 1, vec!["node_flapping"]));
    assert_eq!(status.causes[0].what, "node3/stability");
    for (crashes, expected) in [(2, Health::Healthy), (3, Health::Degraded)] {
        let links = json!({"node2": {"recent_crashes": crashes}});
        let status = assessed(3, |status, _| set_details(status, 1, "links", links));
        assert_eq!(status.status, expected);
    }
}

#[test]
fn outages_of_the_whole_network_are_not_blamed_on_a_node() {
    let unstable = json!({"recent_disconnections": 3});
    let status = assessed(3, |status, _| {
        set_details(status, 1, "links", json!({"node2": unstable, "node3": unstable}));
        set_details(status, 2, "links", json!({"node1": unstable, "node3": unstable}));
        set_details(status, 3, "links", json!({"node1": unstable, "node2": unstable}));
    });
    assert_eq!(status.status, Health::Healthy);
}

#[test]
fn the_remedy_for_an_unreachable_node_depends_on_its_heartbeats() {
    for (verdict, expected) in [
        ("alive", "is sending heartbeats"),
        ("gone", "Check that its manager is running"),
    ] {
        let status = assessed(3, |status, _| {
            stop(status, 3);
            set_details(status, 1, "links", json!({"node3": {"verdict": "suspected"}}));
            set_details(status, 2, "links", json!({"node3": {"verdict": verdict}}));
        });
        assert!(status.causes[0].remedy.contains(expected), "{:?}", status.causes);
    }
}

#[test]
fn an_ongoing_outage_starts_when_the_last_node_stops_committing() {
    let at = |second| Timestamp::from_second(second).unwrap();
    let mut status = assessed(3, |status, _| {
        server(status, 1).serving = None;
        // Node 1 lost the database before the outage, and node 3 restarted during it.
        for (id, second, has_committed) in [(1, 10, true), (2, 100, true), (3, 200, false)] {
            let store = json!({"failing_since": at(second), "has_committed": has_committed});
            set_details(status, id, "store", store);
        }
    });
    status.causes[0].since = Some(at(300));
    assert_eq!(status.unavailable_since(), Some(at(100)));
    set_details(&mut status, 2, "store", json!({"has_committed": true}));
    assert_eq!(status.unavailable_since(), Some(at(300)));
    status.causes.clear();
    assert_eq!(status.unavailable_since(), None);
}

#[test]
fn kept_lost_writes_degrade_a_cluster_that_works() {
    let status = assessed(3, |status, _| {
        let component = status.nodes[2]
            .report
            .as_mut()
            .unwrap()
            .parts
            .postgres
            .as_mut()
            .unwrap();
        if let Some(PostgresDetails::Managed(details)) = &mut component.details {
            details.lost_writes = vec!["lost-writes-1".into()];
        }
    });
    assert_eq!(summary(&status), (Health::Degraded, 1, vec!["database_writes_lost"]));
    assert!(status.causes[0].why.ends_with("node3 keeps in lost-writes-1"));
}

#[test]
fn primary_without_working_standbys_is_an_outage() {
    let status = assessed(3, |status, _| {
        server(status, 2).streaming = false;
        server(status, 3).stall.hung_seconds = 4;
    });
    assert_eq!(summary(&status), (Health::Unavailable, 0, vec!["commits_blocked"]));
    let why = &status.causes[0].why;
    assert!(why.ends_with("node2 or node3 from node1 at 192.0.2.11:15432"), "{why}");
}

#[test]
fn primary_that_does_not_serve_is_an_outage_except_in_a_switchover() {
    let drain = |status: &mut ClusterStatus| server(status, 1).serving = None;
    assert_eq!(summary(&assessed(3, |status, _| drain(status))).2, ["no_primary"]);
    let switchover = assessed(3, |status, assessment| {
        drain(status);
        assessment.is_switching_over = true;
    });
    assert_ne!(switchover.status, Health::Unavailable);
}

#[test]
fn hung_disk_is_an_outage_only_on_the_primary() {
    let with_hung_disk = |id| {
        let disk = json!({"healthy": false, "code": "disk_hung", "cause": "no sync", "since": Timestamp::UNIX_EPOCH});
        assessed(3, |status, _| set_component(status, id, "disk", disk))
    };
    assert_eq!(with_hung_disk(2).status, Health::Degraded);
    let status = with_hung_disk(1);
    assert_eq!(
        summary(&status),
        (Health::Unavailable, 0, vec!["primary_hung", "disk_hung"])
    );
    assert_eq!(status.causes[0].why, "the disk of the primary, node1, hangs: no sync");
}

#[test]
fn failing_probe_commits_are_an_outage_only_if_all_nodes_agree() {
    let failing_on = |count| {
        let fail = |status: &mut ClusterStatus, id| set_details(status, id, "store", json!({"commits_failing": true}));
        assessed(3, |status, _| (1..=count).for_each(|id| fail(status, id)))
    };
    assert_ne!(failing_on(2).status, Health::Unavailable);
    assert_eq!(
        summary(&failing_on(3)),
        (Health::Unavailable, 0, vec!["commits_failing"])
    );
}

#[test]
fn deposed_primary_is_not_healthy_even_if_it_says_so() {
    let depose = |status: &mut ClusterStatus| {
        server(status, 3).role = Role::Primary;
        server(status, 3).streaming = false;
    };
    let status = assessed(3, |status, _| depose(status));
    assert_eq!(
        summary(&status),
        (Health::Degraded, 0, vec!["postgres_unhealthy", "no_redundancy"])
    );
    assert_eq!(status.causes[0].what, "node3/postgres");
    assert_eq!(status.nodes[2].status, Health::Degraded);

    // A switchover may finish while the reports are being collected.
    let switchover = assessed(3, |status, assessment| {
        depose(status);
        assessment.is_switching_over = true;
    });
    assert_eq!(switchover.status, Health::Healthy);
}

#[test]
fn standby_of_a_deposed_primary_is_not_healthy_even_if_it_says_so() {
    let status = assessed(5, |status, _| {
        status.database.as_mut().unwrap().timeline = 2;
        (1..=4).for_each(|id| server(status, id).timeline = 2);
    });
    let causes: Vec<_> = status.causes.iter().map(|cause| cause.what.as_str()).collect();
    assert_eq!((status.status, causes), (Health::Degraded, vec!["node5/postgres"]));
    assert_eq!(status.failure_tolerance, 1);
}

#[test]
fn node_without_quorum_is_unavailable() {
    let status = assessed(3, |status, _| (status.minority, status.leader) = (true, None));
    assert_eq!(
        summary(&status),
        (Health::Unavailable, 0, vec!["no_quorum", "no_leader"])
    );
}

#[test]
fn risks_degrade_a_working_cluster() {
    let status = assessed(3, |status, _| {
        status.failover_paused = true;
        set_details(
            status,
            1,
            "archive",
            json!({"backup": {"count": 0, "from_future": ["20990101T000000Z"]}}),
        );
        set_details(status, 2, "raft", json!({"recent_leadership_losses": 2}));
        set_details(status, 3, "raft", json!({"recent_leadership_losses": 3}));
    });
    let expected = vec![
        "no_base_backup",
        "backup_from_future",
        "frequent_elections",
        "failover_paused",
    ];
    assert_eq!(summary(&status), (Health::Degraded, 1, expected));
}

fn summary_with_archive(archive: Value) -> (Health, usize, Vec<&'static str>) {
    summary(&assessed(3, |status, _| set_details(status, 1, "archive", archive)))
}

#[test]
fn a_backup_is_overdue_when_the_newest_exceeds_its_maximum_age() {
    let with_age = |seconds: i64| {
        let backup = json!({"created_at": Timestamp::UNIX_EPOCH, "age_seconds": seconds, "max_age_seconds": 90});
        summary_with_archive(json!({"backup": backup}))
    };
    assert_eq!(with_age(90), (Health::Healthy, 1, vec![]));
    assert_eq!(with_age(91), (Health::Degraded, 1, vec!["backup_overdue"]));
}

#[test]
fn recovery_point_is_late_when_its_lag_exceeds_the_maximum() {
    let with_lag = |seconds: i64| {
        summary_with_archive(json!({
            "recovery_point": Timestamp::UNIX_EPOCH,
            "lag_seconds": seconds,
            "max_lag_seconds": 90,
            "backup": {"age_seconds": 1000},
        }))
    };
    assert_eq!(with_lag(90), (Health::Healthy, 1, vec![]));
    assert_eq!(with_lag(91), (Health::Degraded, 1, vec!["recovery_point_late"]));
}

#[test]
fn an_unencrypted_target_has_no_complete_recovery_point_without_a_passphrase() {
    let with_files = |files: Value| summary_with_archive(json!({"encrypted": false, "files": files}));
    let archived = |has_keys: bool| json!({"archived_at": Timestamp::UNIX_EPOCH, "has_keys": has_keys});
    let late = (Health::Degraded, 1, vec!["recovery_point_late"]);
    assert_eq!(with_files(archived(false)), late);
    assert_eq!(with_files(archived(true)), (Health::Healthy, 1, vec![]));
    assert_eq!(with_files(json!({})), (Health::Healthy, 1, vec![]), "a standby's node");
}

#[test]
fn missing_recovery_point_is_late_when_the_backup_is_older_than_the_maximum_lag() {
    let with_age =
        |seconds: i64| summary_with_archive(json!({"max_lag_seconds": 90, "backup": {"age_seconds": seconds}}));
    assert_eq!(with_age(90), (Health::Healthy, 1, vec![]));
    assert_eq!(with_age(91), (Health::Degraded, 1, vec!["recovery_point_late"]));
}

#[test]
fn problems_in_the_database_are_reported_once() {
    let store = json!({
        "maintenance_since": Timestamp::UNIX_EPOCH, "unstarted_executions": [uuid::Uuid::nil()],
        "sessions": 190, "max_sessions": 197, "blocked_sessions": 6, "blocking_pids": [4711],
    });
    let status = assessed(3, |status, _| {
        (1..=3).for_each(|id| set_details(status, id, "store", store.clone()))
    });
    let expected = [
        "maintenance_mode",
        "executions_stuck",
        "connections_exhausted",
        "locks_blocking",
    ];
    assert_eq!(summary(&status).2, expected);
}

#[test]
fn differing_settings_are_named_with_their_nodes() {
    let status = assessed(3, |status, _| {
        for (id, scale) in [(1, "a"), (2, "b"), (3, "a")] {
            let digests = json!({"digests": {"election": "same", "timeout_scale": scale}});
            set_details(status, id, "configuration", digests);
        }
    });
    assert_eq!(summary(&status).2, ["settings_differ"]);
    assert_eq!(
        status.causes[0].why,
        "timeout_scale has one value on node1 and node3, and another on node2"
    );
}

#[test]
fn node_causes_have_codes_also_from_other_releases() {
    let mut other_release = json!(report(2));
    for (name, code) in [("archive", Value::Null), ("added_later", json!("added_later"))] {
        other_release["parts"][name] =
            json!({"healthy": false, "cause": "broken", "code": code, "since": Timestamp::UNIX_EPOCH, "details": null});
    }
    let mut record = record(2);
    record.alive = false;
    let skew = Some(jiff::SignedDuration::from_secs(-9));
    let node = NodeStatus::from_report(&record, Ok(serde_json::from_value(other_release).unwrap()), skew, false);
    let causes: Vec<_> = node
        .causes
        .iter()
        .map(|cause| (cause.what.as_str(), cause.code.as_str()))
        .collect();
    let expected = [
        ("node2/archive", "component_unhealthy"),
        ("node2/added_later", "component_unhealthy"),
        ("node2", "node_marked_down"),
        ("node2/clock", "clock_skew"),
    ];
    assert_eq!((node.status, causes), (Health::Degraded, expected.to_vec()));
}

#[test]
fn a_joining_node_adds_no_tolerance_and_its_failure_takes_none() {
    let last_is_joining = |size: u64, status: &mut ClusterStatus, assessment: &mut Assessment| {
        let last = NodeId(size);
        assessment.data_nodes.holders.remove(&last);
        assessment.data_nodes.joining.insert(last);
        status.database.as_mut().unwrap().quorum_members.remove(&last);
    };
    let voting = assessed(3, |status, assessment| last_is_joining(3, status, assessment));
    assert_eq!(
        summary(&voting),
        (Health::Degraded, 0, vec!["membership_change", "no_redundancy"])
    );
    let failed = assessed(4, |status, assessment| {
        last_is_joining(4, status, assessment);
        assessment.voters.as_mut().unwrap().remove(&NodeId(4));
        stop(status, 4);
    });
    assert_eq!(summary(&failed), (Health::Degraded, 1, vec!["node_unreachable"]));
}

#[test]
fn the_remedy_for_a_lost_node_follows_its_replacement() {
    let remedy = |replacements: &[(NodeId, NodeId)]| {
        let status = assessed(4, |status, assessment| {
            assessment.data_nodes.replacements.extend(replacements.iter().copied());
            stop(status, 3);
        });
        assert!(!status.can_spare(NodeId(2)));
        status.nodes[2].causes[0].remedy.clone()
    };
    assert!(remedy(&[]).contains("--replace node3"));
    assert!(remedy(&[(NodeId(4), NodeId(3))]).contains("node4 is replacing it"));
}

#[test]
fn a_node_without_a_majority_does_not_advise_replacing_the_others() {
    let remedy = |size: u64| {
        let status = assessed(size, |status, _| {
            (2..=size).for_each(|id| stop(status, id));
            status.minority = true;
        });
        status.nodes[1].causes[0].remedy.clone()
    };
    for text in [remedy(3), remedy(4), remedy(5)] {
        assert!(text.contains("was removed") && !text.contains("--replace"), "{text}");
    }
    assert!(remedy(2).contains("conclave cluster recover"));
}

#[test]
fn a_cluster_that_is_not_production_has_one_cause() {
    let codes = |hold, is_copy| {
        let status = assessed(3, |status, assessment| {
            assessment.hold = hold;
            status.unclaimed = is_copy;
            let mut archive = crate::details::ArchiveDetails::default();
            archive.backup.count = Some(0);
            set_details(status, 1, "archive", json!(archive));
        });
        summary(&status).2
    };
    assert_eq!(codes(Some(Hold::RestoredCopy), true), ["restore_held"]);
    assert_eq!(codes(Some(Hold::Superseded), true), ["cluster_unclaimed"]);
    // These clusters have to make their own backups.
    assert_eq!(codes(Some(Hold::Restored), false), ["restore_held", "no_base_backup"]);
    assert_eq!(codes(None, true), ["cluster_unclaimed", "no_base_backup"]);
}
