//! What persons have changed on disk.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use conclave_catalog::files::FilePath;

use super::{EDITABLE, Hands, Kind, Stamp, is_editable, scan};
use crate::FileSyncError;
use crate::core::plan::Shown;
use crate::publish::Edit;

/// What is different on disk at these places, and below those that are folders. What below them has not settled itself comes later.
pub(super) fn edits(
    hands: &Hands,
    shown: &Shown,
    settled: Vec<FilePath>,
) -> Result<(Vec<Edit>, Vec<FilePath>), FileSyncError> {
    let (mut edits, mut later) = (BTreeMap::new(), Vec::new());
    let all: BTreeSet<FilePath> = settled.iter().cloned().collect();
    for path in settled {
        if !is_editable(&path) || edits.contains_key(&path) {
            continue;
        }
        let disk = &hands.disk;
        let look_at = |path: &FilePath| disk.stamp(path).map_err(disk.system("inspect", path));
        let is_area = EDITABLE.contains(&path.as_bytes());
        match look_at(&path)? {
            None if is_area => {}
            None => note_gone(hands, shown, &path, &mut edits),
            Some(stamp) => {
                note(hands, &path, stamp, &mut edits);
                if stamp.kind == Kind::Directory {
                    let found = scan(disk, Some(&path), &hands.stamps)?;
                    for below in found.changed {
                        let Some(stamp) = look_at(&below)? else { continue };
                        if stamp.kind == Kind::Directory {
                            note(hands, &below, stamp, &mut edits);
                        } else if !all.contains(&below) {
                            // Somebody may be writing it.
                            later.push(below);
                        }
                    }
                    for below in found.vanished {
                        note_gone(hands, shown, &below, &mut edits);
                    }
                }
            }
        }
    }
    Ok((edits.into_values().collect(), later))
}

fn note(hands: &Hands, path: &FilePath, stamp: Stamp, edits: &mut BTreeMap<FilePath, Edit>) {
    let known = hands.stamps.get(path);
    if !known.is_some_and(|known| known.same_bytes(&stamp) && known.mode == stamp.mode) {
        edits.insert(path.clone(), Edit::Put(path.clone(), stamp));
    }
}

fn note_gone(hands: &Hands, shown: &Shown, path: &FilePath, edits: &mut BTreeMap<FilePath, Edit>) {
    // What this node never had cannot have been deleted here.
    if !hands.stamps.contains_key(path) {
        return;
    }
    let (from, to) = path.below();
    let below = shown.range(from..to).map(|(path, live)| (path.clone(), live.clone()));
    let own = shown.get(path).map(|live| (path.clone(), live.clone()));
    for (path, live) in own.into_iter().chain(below) {
        let version = (!live.entry.is_directory()).then_some(live.version);
        edits.insert(path.clone(), Edit::Gone(path, version));
    }
}

/// How many of these files are not gone, but have another name where persons may have files. It looks at all there are.
pub(super) fn renamed(hands: &Hands, gone: &[FilePath]) -> Result<usize, FileSyncError> {
    let stamps = gone.iter().filter_map(|path| hands.stamps.get(path));
    let mut sought: HashMap<u64, &Stamp> = stamps.map(|stamp| (stamp.inode, stamp)).collect();
    let all = sought.len();
    // The new name may have been taken up already, or not.
    let known = hands
        .stamps
        .iter()
        .filter(|(_, stamp)| sought.contains_key(&stamp.inode));
    let mut places: Vec<FilePath> = known.map(|(path, _)| path.clone()).collect();
    places.extend(scan(&hands.disk, None, &hands.stamps)?.changed);
    for path in places.iter().filter(|path| is_editable(path)) {
        if let Some(now) = hands.disk.stamp(path).map_err(hands.disk.system("inspect", path))?
            && sought.get(&now.inode).is_some_and(|before| before.same_bytes(&now))
        {
            sought.remove(&now.inode);
        }
    }
    Ok(all - sought.len())
}
