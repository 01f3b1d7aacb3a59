//! Tests of the replication configuration and its changes.

use proptest::prelude::*;

use super::*;

fn bootstrapped() -> DatabaseState {
    let mut state = DatabaseState::default();
    state
        .apply(DatabaseCommand::Bootstrap {
            primary: NodeId(1),
            system_id: "7".into(),
        })
        .unwrap();
    state
}

#[test]
fn lsn_uses_postgres_text_format() {
    assert_eq!("16/B374D848".parse(), Ok(Lsn(0x16_B374_D848)));
    assert_eq!(Lsn(0x16_B374_D848).to_string(), "16/B374D848");
    assert!("16B374D848".parse::<Lsn>().is_err());
    assert!("1/123456789".parse::<Lsn>().is_err());
}

#[test]
fn failover_requires_claim_choose_commit() {
    let mut state = bootstrapped();
    let quorum_members = BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)]);
    state
        .apply(DatabaseCommand::Claim {
            epoch: 2,
            kind: ChangeKind::QuorumMembers(quorum_members.clone()),
        })
        .unwrap();
    state
        .apply(DatabaseCommand::Commit {
            epoch: 2,
            switch_lsn: None,
        })
        .unwrap();
    assert_eq!(
        state
            .replication_config
            .as_ref()
            .map(|config| (config.acks, config.epoch)),
        Some((1, 2))
    );
    assert_eq!(
        state.primary_since(NodeId(1)),
        1,
        "changing the quorum members does not interrupt the primary"
    );
    state
        .apply(DatabaseCommand::Claim {
            epoch: 3,
            kind: ChangeKind::Failover,
        })
        .unwrap();
    assert!(
        state
            .apply(DatabaseCommand::Commit {
                epoch: 3,
                switch_lsn: None
            })
            .is_err()
    );
    state
        .apply(DatabaseCommand::Choose {
            epoch: 3,
            node: NodeId(2),
            parent: 1,
            at: Lsn(5),
        })
        .unwrap();
    state
        .apply(DatabaseCommand::Commit {
            epoch: 3,
            switch_lsn: Some(Lsn(6)),
        })
        .unwrap();
    let config = state.replication_config.clone().unwrap();
    assert_eq!(
        (
            config.primary,
            config.timeline,
            config.switch_lsn,
            config.quorum_members
        ),
        (NodeId(2), 2, Lsn(6), quorum_members)
    );
    assert_eq!(state.history.len(), 1);
    assert_eq!([1, 2].map(|node| state.primary_since(NodeId(node))), [4, 3]);
}

#[test]
fn only_failover_replaces_change_with_candidate() {
    let mut state = bootstrapped();
    let claim = |epoch, kind| DatabaseCommand::Claim { epoch, kind };
    state.apply(claim(2, ChangeKind::Failover)).unwrap();
    let choose = DatabaseCommand::Choose {
        epoch: 2,
        node: NodeId(2),
        parent: 1,
        at: Lsn(5),
    };
    state.apply(choose).unwrap();
    let before = state.clone();
    let quorum_members = ChangeKind::QuorumMembers(BTreeSet::from([NodeId(1)]));
    let rejected = state.apply(claim(3, quorum_members)).unwrap_err();
    assert!(
        matches!(rejected, DatabaseRejection::OutOfOrder { epoch: 2, .. }),
        "{rejected}"
    );
    assert_eq!(state, before);
    state.apply(claim(3, ChangeKind::Failover)).unwrap();
    assert_eq!(
        state.most_advanced_node(),
        Some(NodeId(2)),
        "the chosen candidate still has every commit"
    );
}

#[test]
fn abandoned_promotion_timeline_is_not_reused() {
    let mut state = bootstrapped();
    state
        .apply(DatabaseCommand::Claim {
            epoch: 2,
            kind: ChangeKind::Failover,
        })
        .unwrap();
    state
        .apply(DatabaseCommand::Choose {
            epoch: 2,
            node: NodeId(2),
            parent: 1,
            at: Lsn(5),
        })
        .unwrap();
    state
        .apply(DatabaseCommand::Claim {
            epoch: 3,
            kind: ChangeKind::Failover,
        })
        .unwrap();
    assert!(
        state
            .apply(DatabaseCommand::Commit {
                epoch: 2,
                switch_lsn: None
            })
            .is_err()
    );
    state
        .apply(DatabaseCommand::Choose {
            epoch: 3,
            node: NodeId(3),
            parent: 1,
            at: Lsn(5),
        })
        .unwrap();
    let timeline = state
        .change
        .and_then(|change| change.candidate)
        .map(|candidate| candidate.timeline);
    assert_eq!(timeline, Some(3));
}

#[test]
fn history_includes_an_uncommitted_promotion() {
    let mut state = bootstrapped();
    let failover = ChangeKind::Failover;
    let switch_lsn = None;
    for command in [
        DatabaseCommand::Claim {
            epoch: 2,
            kind: failover.clone(),
        },
        DatabaseCommand::Choose {
            epoch: 2,
            node: NodeId(2),
            parent: 1,
            at: Lsn(100),
        },
        DatabaseCommand::Claim {
            epoch: 3,
            kind: failover,
        },
        DatabaseCommand::Choose {
            epoch: 3,
            node: NodeId(2),
            parent: 2,
            at: Lsn(200),
        },
        DatabaseCommand::Commit { epoch: 3, switch_lsn },
    ] {
        state.apply(command).unwrap();
    }
    let switches = state.history.iter().map(|switch| (switch.parent, switch.switch_lsn));
    assert_eq!(Vec::from_iter(switches), [(1, Lsn(100)), (2, Lsn(200))]);
    assert_eq!(state.primary_since(NodeId(2)), 3);
}

fn commands() -> impl Strategy<Value = DatabaseCommand> {
    let node = (1..4u64).prop_map(NodeId);
    prop_oneof![
        (0..9u32).prop_map(|last| DatabaseCommand::SkipTimelines { last }),
        (node.clone()).prop_map(|primary| DatabaseCommand::Bootstrap {
            primary,
            system_id: "7".into()
        }),
        (
            1..12u64,
            prop::collection::btree_set(node.clone(), 1..4),
            0..3u8,
            node.clone()
        )
            .prop_map(|(epoch, quorum_members, kind, node)| {
                let kind = match kind {
                    0 => ChangeKind::Failover,
                    1 => ChangeKind::Switchover(node),
                    _ => ChangeKind::QuorumMembers(quorum_members),
                };
                DatabaseCommand::Claim { epoch, kind }
            }),
        (1..12u64, node, 1..5u32).prop_map(|(epoch, node, parent)| DatabaseCommand::Choose {
            epoch,
            node,
            parent,
            at: Lsn(9)
        }),
        (1..12u64).prop_map(|epoch| DatabaseCommand::Commit {
            epoch,
            switch_lsn: None
        }),
    ]
}

proptest! {
    #[test]
    fn epochs_and_timelines_only_grow(commands in prop::collection::vec(commands(), 0..60)) {
        let mut state = DatabaseState::default();
        let mut timelines = BTreeSet::new();
        for command in commands {
            let before = state.clone();
            if state.apply(command).is_err() {
                prop_assert_eq!(&state, &before, "a rejected step changes nothing");
                continue;
            }
            prop_assert!(state.last_epoch >= before.last_epoch);
            let epoch = |state: &DatabaseState| state.replication_config.as_ref().map(|config| config.epoch);
            prop_assert!(epoch(&state) >= epoch(&before));
            if state.history.len() > before.history.len() {
                let switch = state.history.last().cloned().unwrap();
                prop_assert!(timelines.insert(switch.timeline), "a timeline was used twice");
            }
        }
    }
}

#[test]
fn a_member_is_added_at_once_only_if_no_election_can_miss_a_commit() {
    let pair = || {
        let mut state = DatabaseState::default();
        state.reset_after_restore(NodeId(1), "7".into(), 1);
        let kind = ChangeKind::QuorumMembers([NodeId(1), NodeId(2)].into());
        state.apply(DatabaseCommand::Claim { epoch: 2, kind }).unwrap();
        state
            .apply(DatabaseCommand::Commit {
                epoch: 2,
                switch_lsn: None,
            })
            .unwrap();
        state
    };
    let add = |epoch, node| DatabaseCommand::AddMember {
        epoch,
        node: NodeId(node),
    };

    let mut state = pair();
    assert!(state.apply(add(1, 3)).is_err(), "the epoch is outdated");
    state.apply(add(2, 3)).unwrap();
    assert!(state.apply(add(3, 4)).is_err(), "four members need a larger majority");
    let config = state.replication_config.unwrap();
    assert_eq!((config.epoch, config.quorum_members.len(), config.acks), (3, 3, 1));

    let mut state = pair();
    state
        .apply(DatabaseCommand::Claim {
            epoch: 3,
            kind: ChangeKind::Failover,
        })
        .unwrap();
    assert!(state.apply(add(3, 3)).is_err(), "the election counts the old members");
    let choice = DatabaseCommand::Choose {
        epoch: 3,
        node: NodeId(2),
        parent: 1,
        at: Lsn(9),
    };
    state.apply(choice).unwrap();
    state.apply(add(3, 3)).unwrap();
    assert_eq!((state.last_epoch, state.chosen), (3, Some(NodeId(2))));
}
