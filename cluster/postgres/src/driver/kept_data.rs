//! Names the data directories that a node keeps after it has replaced them.
//!
//! A repair's copy lasts until the next repair, because the primary has its writes. The directory from before a restore
//! can be the only copy of the later writes, so only the operator deletes it.

use std::path::Path;

use conclave_runtime::durable;

use crate::DatabaseError;

const DEFAULT_NAME: &str = "data.old";
const NAME_AFTER_RESTORE: &str = "data.old.replaced";
const PROTECTION_MARKER: &str = "conclave.before-restore";
const UNSTARTED_MARKER: &str = "conclave.unstarted-copy";

/// Returns the name for a directory that the next replacement may delete.
pub(crate) fn reusable_name(base: &Path) -> &'static str {
    match base.join(DEFAULT_NAME).join(PROTECTION_MARKER).try_exists() {
        Ok(false) => DEFAULT_NAME,
        Ok(true) | Err(_) => NAME_AFTER_RESTORE,
    }
}

/// Returns the first of the names `data.old`, `data.old.2` and so on that no kept directory has.
pub(crate) fn unused_name(base: &Path) -> String {
    let mut name = DEFAULT_NAME.to_owned();
    let mut number = 1;
    while base.join(&name).exists() {
        number += 1;
        name = format!("{DEFAULT_NAME}.{number}");
    }
    name
}

/// Marks a data directory, if it exists, so that its name is not reused after it has been moved aside.
pub(crate) fn protect(data: &Path) -> Result<(), DatabaseError> {
    if !data.exists() {
        return Ok(());
    }
    let marker = data.join(PROTECTION_MARKER);
    durable::write(&marker, b"", 0o644).map_err(DatabaseError::file("write", &marker))
}

/// Marks a copy that replaces data which did not start. Until the copy has started, nothing shows that the kept data
/// was the cause, so no further copy may delete that data.
pub(crate) fn mark_unstarted_copy(copy: &Path) -> Result<(), DatabaseError> {
    let marker = copy.join(UNSTARTED_MARKER);
    durable::write(&marker, b"", 0o644).map_err(DatabaseError::file("write", &marker))
}

pub(crate) fn is_unstarted_copy(data: &Path) -> bool {
    data.join(UNSTARTED_MARKER).exists()
}

/// Removes the marker of [`mark_unstarted_copy`], if there is one.
pub(crate) fn mark_started(data: &Path) -> Result<(), DatabaseError> {
    if !is_unstarted_copy(data) {
        return Ok(());
    }
    let marker = data.join(UNSTARTED_MARKER);
    std::fs::remove_file(&marker).map_err(DatabaseError::file("remove", &marker))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_replacement_reuses_the_name_of_a_database_from_before_a_restore() {
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path();
        assert_eq!(reusable_name(base), "data.old");
        for expected in ["data.old", "data.old.2"] {
            assert_eq!(unused_name(base), expected);
            std::fs::create_dir(base.join(expected)).unwrap();
            protect(&base.join(expected)).unwrap();
            assert_eq!(reusable_name(base), "data.old.replaced");
        }
    }
}
