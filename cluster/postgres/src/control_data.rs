//! Parses the output of `pg_controldata`.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::DatabaseError;

/// The parameters that must be at least as high during a recovery as on the primary, with their labels.
const LIMITS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting"),
    ("max_worker_processes", "max_worker_processes setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
];

/// The fields of a data directory's control file that Conclave uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlData {
    pub system_id: String,
    /// The state in PostgreSQL's words, such as `in production`.
    pub state: String,
    pub segment_bytes: u64,
    pub has_checksums: bool,
    /// The name of the WAL segment in which a recovery would start.
    pub redo_segment: String,
    /// The primary's values of the parameters that constrain a recovery, by name.
    pub limits: BTreeMap<&'static str, u64>,
}

impl ControlData {
    pub(crate) fn parse(text: &str) -> Result<Self, DatabaseError> {
        let mut limits = BTreeMap::new();
        for (name, label) in LIMITS {
            limits.insert(name, field(text, label)?);
        }
        Ok(Self {
            system_id: field(text, "Database system identifier")?,
            state: field(text, "Database cluster state")?,
            segment_bytes: field(text, "Bytes per WAL segment")?,
            has_checksums: field::<u32>(text, "Data page checksum version")? != 0,
            redo_segment: field(text, "Latest checkpoint's REDO WAL file")?,
            limits,
        })
    }

    /// Returns whether a primary was shut down cleanly.
    pub fn is_shut_down(&self) -> bool {
        self.state == "shut down"
    }

    /// Returns whether a primary or a standby was shut down cleanly.
    pub(crate) fn needs_no_recovery(&self) -> bool {
        self.is_shut_down() || self.state == "shut down in recovery"
    }
}

fn field<T: FromStr>(text: &str, label: &str) -> Result<T, DatabaseError> {
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(label)?.strip_prefix(':'));
    let parsed = value.and_then(|value| value.trim().parse().ok());
    parsed.ok_or_else(|| DatabaseError::Unexpected(format!("the output of pg_controldata has no valid {label:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "Database system identifier:           7455
Database cluster state:               shut down in recovery
Latest checkpoint's REDO WAL file:    000000010000000000000003
max_connections setting:              200
max_worker_processes setting:         8
max_wal_senders setting:              20
max_prepared_xacts setting:           0
max_locks_per_xact setting:           64
Bytes per WAL segment:                1048576
Data page checksum version:           1";

    #[test]
    fn every_missing_field_of_the_control_data_is_an_error() {
        let control = ControlData::parse(OUTPUT).unwrap();
        assert_eq!(control.limits["max_locks_per_transaction"], 64);
        assert!(control.has_checksums && control.needs_no_recovery() && !control.is_shut_down());
        for line in OUTPUT.lines() {
            let (label, _) = line.split_once(':').unwrap();
            let error = ControlData::parse(&OUTPUT.replace(line, "")).unwrap_err();
            assert!(error.to_string().contains(label), "{error}");
        }
    }
}
