//! Keeps the objects that all backups share young, so that a bucket's lifecycle rules never reach them.

use jiff::{SignedDuration, Timestamp};

use crate::storage::Object;
use crate::target::TARGET_FILE;
use crate::{BackupError, BackupRepository, Manifest, claim, state};

/// The greatest age of an object that a new backup needs, however many backups are kept.
const MAX_AGE: SignedDuration = SignedDuration::from_hours(7 * 24);

/// Returns the time before which the objects that the backup `id` needs are rewritten: that of the oldest backup,
/// unless that is too old. All times are the target's own, so no node's clock matters.
fn cutoff(base_objects: &[Object], id: &str) -> Option<Timestamp> {
    let manifests = base_objects
        .iter()
        .filter(|object| object.name.ends_with("/manifest.json"));
    let (own, others): (Vec<&Object>, Vec<&Object>) =
        manifests.partition(|object| object.name.split('/').next() == Some(id));
    let age_limit = own.first()?.modified - MAX_AGE;
    let oldest = others.iter().map(|object| object.modified).min();
    oldest.max(Some(age_limit))
}

impl BackupRepository {
    /// Returns the time before which a new backup rewrites the chunks that it needs.
    pub(crate) async fn renewal_cutoff(&self, backup: &Manifest) -> Result<Option<Timestamp>, BackupError> {
        let objects = self.list(&format!("{}/base", backup.system_id)).await?;
        Ok(cutoff(&objects, &backup.id))
    }

    /// Rewrites the few small objects that a restore of a new backup needs, and that would otherwise never change.
    pub(crate) async fn renew_shared_objects(&self, backup: &Manifest) -> Result<(), BackupError> {
        let system_id = &backup.system_id;
        let mut names = vec![
            TARGET_FILE.to_owned(),
            claim::object_name(system_id),
            crate::repository::history_object(system_id, backup.timeline),
        ];
        names.extend(state::newest_keys(self, system_id).await?);
        for name in names {
            self.rewrite(&name).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: i64) -> Timestamp {
        Timestamp::from_second(number * 24 * 3600).unwrap()
    }

    fn cutoff_on_day_100(earlier_days: &[i64]) -> Option<Timestamp> {
        let manifest = |number: &i64| Object {
            name: format!("{number}/manifest.json"),
            bytes: 1,
            modified: day(*number),
        };
        let objects: Vec<Object> = earlier_days.iter().chain(&[100]).map(manifest).collect();
        cutoff(&objects, "100")
    }

    #[test]
    fn a_backup_needs_nothing_older_than_the_oldest_backup_or_a_week() {
        assert_eq!(cutoff_on_day_100(&[98, 99]), Some(day(98)));
        assert_eq!(cutoff_on_day_100(&[10, 99]), Some(day(93)));
        assert_eq!(cutoff_on_day_100(&[]), Some(day(93)));
    }
}
