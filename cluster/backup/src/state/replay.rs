//! Rebuilds the files and Consul keys of a point in time from recorded changes. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use conclave_cluster_state::consul::{ConsulCommand, KvWrite};
use conclave_cluster_state::files::{Entry, Expected, FileEntry, FilePath, FilesCommand, Step};
use conclave_cluster_state::{ClusterState, Command};

use super::record::{Change, to_kv_write};
use super::selection::RestorePoint;

/// The files and Consul keys of one instant.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Snapshot {
    pub(super) files: BTreeMap<FilePath, Entry>,
    pub(super) keys: BTreeMap<Arc<str>, KvWrite>,
}

impl Snapshot {
    pub(super) fn of(state: &ClusterState) -> Self {
        let files = state.files().live().iter();
        let keys = state.consul().kv().entries().iter();
        Self {
            files: files.map(|(path, live)| (path.clone(), live.entry.clone())).collect(),
            keys: keys.map(|(key, entry)| (Arc::clone(key), to_kv_write(entry))).collect(),
        }
    }

    /// Applies a change if it may have started before the restore point.
    ///
    /// A file is written before the row that refers to it, and deleted after that row. If the restore point falls
    /// within a change, the writes are therefore applied and the deletions are not, so that no row lacks its files.
    pub(super) fn apply(&mut self, change: Change, is_full: bool, point: RestorePoint) {
        let is_finished = point.includes(change.until);
        if !is_full && !point.includes(change.after) {
            return;
        }
        if is_full && is_finished {
            *self = Self::default();
        }
        update(&mut self.files, change.files, is_finished);
        update(&mut self.keys, change.keys, is_finished);
        if !is_finished {
            // The change may have replaced a directory by a file.
            let is_directory = |path: &FilePath| self.files.get(path).is_none_or(Entry::is_directory);
            let is_orphan = |path: &&FilePath| {
                std::iter::successors(path.parent(), FilePath::parent).any(|above| !is_directory(&above))
            };
            let orphans: Vec<FilePath> = self.files.keys().filter(is_orphan).cloned().collect();
            self.remove_files(&orphans);
        }
    }

    /// Returns whether a full record ends after the restore point, and has changes that no earlier record has. Each of
    /// them may have happened on either side of that point.
    pub(super) fn is_uncertain_before(&self, full: &Change, point: RestorePoint) -> bool {
        if point.includes(full.until) {
            return false;
        }
        let mut later = Self::default();
        update(&mut later.files, full.files.clone(), true);
        update(&mut later.keys, full.keys.clone(), true);
        later != *self
    }

    /// Returns the regular files.
    pub fn files(&self) -> impl Iterator<Item = (FilePath, FileEntry)> {
        self.files
            .iter()
            .filter_map(|(path, entry)| Some((path.clone(), entry.file()?.clone())))
    }

    /// Returns the size of the distinct contents of the files.
    pub fn content_bytes(&self) -> u64 {
        let sizes: HashMap<_, _> = self.files().map(|(_, file)| (file.content, file.size)).collect();
        sizes.values().sum()
    }

    /// Removes files from the snapshot, for example because their contents are lost.
    pub fn remove_files(&mut self, paths: &[FilePath]) {
        for path in paths {
            self.files.remove(path);
        }
    }

    /// Keeps only the files that `is_wanted` selects.
    pub fn retain_files(&mut self, is_wanted: impl Fn(&FilePath) -> bool) {
        self.files.retain(|path, _| is_wanted(path));
    }

    /// Returns the command that adds these files to a cluster state, and changes nothing else.
    pub fn into_additions(self) -> Command {
        let put = |(path, entry)| Step::Put {
            path,
            entry,
            expected: Expected::Anything,
        };
        Command::Files(FilesCommand::Change {
            set: None,
            unix_ms: None,
            steps: self.files.into_iter().map(put).collect(),
        })
    }

    /// Returns the commands that bring a cluster state to these files and keys. Replaced files are kept as previous
    /// versions.
    pub fn commands(&self, current: &ClusterState) -> Vec<Command> {
        let live = current.files().live();
        let expected = Expected::Anything;
        // A removal is recursive, and an archive of version 0.3 or 0.4 may lack a directory whose files it has.
        let parents: BTreeSet<FilePath> = self.files.keys().flat_map(FilePath::ancestors).collect();
        let is_wanted =
            |path, entry: &Entry| self.files.contains_key(path) || entry.is_directory() && parents.contains(path);
        let removed = live.iter().filter(|(path, live)| !is_wanted(*path, &live.entry));
        let mut steps: Vec<Step> = removed
            .map(|(root, _)| Step::Remove {
                root: root.clone(),
                expected,
            })
            .collect();
        for (path, entry) in &self.files {
            if live.get(path).is_none_or(|live| live.entry != *entry) {
                let path = path.clone();
                let entry = entry.clone();
                steps.push(Step::Put { path, entry, expected });
            }
        }
        let mut commands = vec![Command::Files(FilesCommand::Change {
            set: None,
            steps,
            unix_ms: None,
        })];
        let keys: Vec<KvWrite> = self.keys.values().cloned().collect();
        if !current
            .consul()
            .kv()
            .entries()
            .values()
            .map(|entry| to_kv_write(entry))
            .eq(keys.iter().cloned())
        {
            commands.push(Command::Consul(ConsulCommand::Restore(keys)));
        }
        commands
    }
}

fn update<K: Ord, V>(map: &mut BTreeMap<K, V>, changes: Vec<(K, Option<V>)>, delete: bool) {
    for (key, value) in changes {
        match value {
            Some(value) => drop(map.insert(key, value)),
            None if delete => drop(map.remove(&key)),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::consul::KvOp;
    use conclave_cluster_state::database::Lsn;
    use conclave_cluster_state::files::LinkTarget;
    use conclave_cluster_state::{Proposal, RequestId, Response};
    use proptest::prelude::*;

    use super::*;
    use crate::state::record::Position;

    fn at(lsn: u64) -> Position {
        Position {
            lsn: Lsn(lsn),
            time: jiff::Timestamp::UNIX_EPOCH,
        }
    }

    fn run(state: &mut ClusterState, index: u64, command: Command) -> Response {
        let request = RequestId(uuid::Uuid::from_u128(index.into()));
        state.apply(index, Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command))
    }

    fn any_command() -> impl Strategy<Value = Command> {
        ("[ab](/[ab]){0,2}", 0..6_u8).prop_map(|(name, kind)| {
            let path = FilePath::new(&name).unwrap();
            let expected = Expected::Anything;
            let put = |entry| Step::Put {
                path: path.clone(),
                entry,
                expected,
            };
            let step = match kind {
                0 => Step::Remove {
                    root: path.clone(),
                    expected,
                },
                1 => put(Entry::Directory { mode: 0o700 }),
                2 | 3 => put(Entry::Symlink {
                    target: LinkTarget::new(kind.to_string()),
                }),
                4 => return Command::Consul(ConsulCommand::Kv(KvOp::Delete { key: name.into() })),
                _ => {
                    let write = KvWrite {
                        key: name.into(),
                        value: vec![kind].into(),
                        flags: 1,
                    };
                    return Command::Consul(ConsulCommand::Kv(KvOp::Set(write)));
                }
            };
            Command::Files(FilesCommand::Change {
                set: None,
                unix_ms: None,
                steps: vec![step],
            })
        })
    }

    /// The maps of a state with this many entries have several levels, which successive states share.
    const MANY: usize = 600;

    /// Stores or deletes a file and a key.
    fn with_entry(state: &ClusterState, number: usize, value: Option<&str>) -> ClusterState {
        let name = format!("area/{number:04}");
        let path = FilePath::new(&name).unwrap();
        let expected = Expected::Anything;
        let (step, operation) = match value {
            None => (Step::Remove { root: path, expected }, KvOp::Delete { key: name.into() }),
            Some(value) => {
                let entry = Entry::Symlink {
                    target: LinkTarget::new(value),
                };
                let write = KvWrite {
                    key: name.into(),
                    value: value.as_bytes().to_vec().into(),
                    flags: 0,
                };
                (Step::Put { path, entry, expected }, KvOp::Set(write))
            }
        };
        let mut next = state.clone();
        let index = state.files().version() + 2;
        run(
            &mut next,
            index,
            Command::Files(FilesCommand::Change {
                set: None,
                unix_ms: None,
                steps: vec![step],
            }),
        );
        run(&mut next, index + 1, Command::Consul(ConsulCommand::Kv(operation)));
        next
    }

    #[test]
    fn every_change_in_a_large_state_is_recorded() {
        let mut state = ClusterState::default();
        for number in 0..MANY {
            state = with_entry(&state, number, Some("old"));
        }
        for number in 0..MANY {
            for value in [Some("new"), None] {
                let change = Change::between(&state, &with_entry(&state, number, value), at(0), at(0));
                let expected = [(format!("area/{number:04}"), value.is_some())];
                let files = change
                    .files
                    .iter()
                    .map(|(path, entry)| (path.to_string(), entry.is_some()));
                assert_eq!(Vec::from_iter(files), expected);
                let keys = change
                    .keys
                    .iter()
                    .map(|(key, write)| (key.to_string(), write.is_some()));
                assert_eq!(Vec::from_iter(keys), expected);
            }
        }
    }

    #[test]
    fn a_directory_that_the_archive_lacks_keeps_its_archived_files() {
        let mut state = with_entry(&ClusterState::default(), 0, Some("kept"));
        let mut snapshot = Snapshot::default();
        let point = RestorePoint {
            lsn: Lsn(0),
            time: None,
        };
        snapshot.apply(
            Change::between(&ClusterState::default(), &state, at(0), at(0)),
            true,
            point,
        );
        snapshot.remove_files(&[FilePath::new("area").unwrap()]);
        state = with_entry(&state, 1, Some("later"));

        for (index, command) in (100..).zip(snapshot.commands(&state)) {
            run(&mut state, index, command);
        }
        let paths = state.files().live().keys().map(ToString::to_string);
        assert_eq!(Vec::from_iter(paths), ["area", "area/0000"]);
    }

    #[test]
    fn a_restore_is_uncertain_within_a_change_that_spans_an_interruption() {
        let second = |second| Position {
            lsn: Lsn(0),
            time: jiff::Timestamp::from_second(second).unwrap(),
        };
        let empty = ClusterState::default();
        let changed = with_entry(&empty, 0, Some("new"));
        for (until, restored, expected) in [(110, 9, false), (110, 50, true), (110, 110, false), (11, 10, false)] {
            let change = Change::between(&empty, &changed, second(10), second(until));
            let point = RestorePoint {
                lsn: Lsn(0),
                time: Some(second(restored).time),
            };
            assert_eq!(change.is_uncertain_at(point), expected, "{until} {restored}");
        }
    }

    #[test]
    fn a_restore_is_uncertain_only_before_a_full_record_with_unrecorded_changes() {
        let empty = ClusterState::default();
        let archived = with_entry(&empty, 0, Some("old"));
        let full = |state: &ClusterState, lsn| Change::between(&empty, state, at(lsn), at(lsn));
        let point = RestorePoint {
            lsn: Lsn(15),
            time: None,
        };
        let mut snapshot = Snapshot::default();
        snapshot.apply(full(&archived, 10), true, point);
        assert!(!snapshot.is_uncertain_before(&full(&archived, 20), point));
        for value in [None, Some("new")] {
            let changed = with_entry(&archived, 0, value);
            assert!(snapshot.is_uncertain_before(&full(&changed, 20), point));
            assert!(!snapshot.is_uncertain_before(&full(&changed, 15), point));
        }
    }

    proptest! {
        /// Change `n` happens between the positions `10n + 2` and `10n + 8`.
        #[test]
        fn replay_yields_the_state_at_the_restore_point(
            commands in prop::collection::vec(any_command(), 1..20),
            lsn in 0..200_u64,
        ) {
            let mut states = vec![ClusterState::default()];
            let mut snapshot = Snapshot::default();
            for (number, command) in (0..).zip(commands) {
                let mut next = states[number as usize].clone();
                run(&mut next, number + 1, command);
                let change = Change::between(&states[number as usize], &next, at(10 * number + 2), at(10 * number + 8));
                let stored = rmp_serde::to_vec_named(&change).unwrap();
                let point = RestorePoint { lsn: Lsn(lsn), time: None };
                snapshot.apply(rmp_serde::from_slice(&stored).unwrap(), false, point);
                states.push(next);
            }
            let mut restored = states.last().unwrap().clone();
            for (index, command) in (100..).zip(snapshot.commands(&restored)) {
                prop_assert!(!matches!(run(&mut restored, index, command), Response::Refused(_)));
            }
            let newest = &states[((lsn + 8) / 10).min(states.len() as u64 - 1) as usize];
            let rest = Change::between(&restored, newest, at(0), at(0));
            prop_assert!(rest.files.iter().all(|(_, entry)| entry.is_none()), "nothing is missing: {rest:?}");
            if !(2..8).contains(&(lsn % 10)) {
                prop_assert_eq!(rest.files, []);
                let keys = |state: &ClusterState| {
                    let entries = state.consul().kv().entries();
                    entries.values().map(|entry| to_kv_write(entry)).collect::<Vec<_>>()
                };
                prop_assert_eq!(keys(&restored), keys(newest));
            }
        }
    }
}
