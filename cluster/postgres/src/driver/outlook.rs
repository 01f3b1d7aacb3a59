//! What works still and will not for long: shown in the status, so that somebody can do something before another node has to take
//! over, or none can.

use std::collections::BTreeMap;

use serde::Serialize;

use super::task::Task;
use crate::DatabaseError;

/// Four segments of the log. A server that finds no room for the next one stops.
const ROOM_MIN_BYTES: u64 = 64 << 20;
/// A standby that is further behind would keep the cluster waiting if it had to take over.
const LAG_MAX_BYTES: i64 = 64 << 20;

/// Figures for who looks ahead.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Outlook {
    /// On the primary: how far each standby is behind, by name.
    pub lag: BTreeMap<String, Lag>,
    /// The major version of the data.
    pub version: Option<u32>,
    /// A newer one that is installed, and not used before `conclave database upgrade`.
    pub newer_version: Option<u32>,
    /// Why the last upgrade on this node has failed.
    pub upgrade_failure: Option<String>,
}

/// How far a standby is behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Lag {
    /// Of log that it has not flushed.
    pub bytes: i64,
    /// That it lately took to apply what the primary had flushed; 0 at rest.
    pub seconds: f64,
}

impl Task {
    /// Looks at the disk, and as primary at how far the standbys are.
    pub(super) async fn look_ahead(&self, in_recovery: bool) -> Result<(), DatabaseError> {
        let lags = match &self.session {
            Some(session) if !in_recovery => session.lags().await?,
            _ => Vec::new(),
        };
        let members: Vec<String> = {
            let state = self.shared.state.borrow();
            state.nodes().values().map(|node| node.name.clone()).collect()
        };
        let concern = concern(
            conclave_runtime::free_bytes(&self.programs.layout.data).ok(),
            &lags,
            &members,
        );
        self.shared.outlook.send_modify(|outlook| {
            outlook.lag = lags.into_iter().filter(|(name, _)| members.contains(name)).collect();
        });
        self.shared.concern.send_if_modified(|old| {
            let changed = *old != concern;
            *old = concern;
            changed
        });
        Ok(())
    }
}

fn concern(room: Option<u64>, lags: &[(String, Lag)], members: &[String]) -> Option<String> {
    let full = room.filter(|room| *room < ROOM_MIN_BYTES).map(|room| {
        format!(
            "only {} MB are free on the PostgreSQL data disk: free some space, because PostgreSQL stops when the \
             disk is full",
            room >> 20
        )
    });
    let late = lags
        .iter()
        .filter(|(name, lag)| lag.bytes > LAG_MAX_BYTES && members.contains(name))
        .map(|(name, lag)| format!("{name} is {} MB of WAL behind the primary", lag.bytes >> 20));
    let all: Vec<String> = full.into_iter().chain(late).collect();
    (!all.is_empty()).then(|| all.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn little_room_and_late_members_are_told() {
        let members = ["node2".to_owned(), "node3".to_owned()];
        let lag = |name: &str, mebibytes: i64| {
            (
                name.to_owned(),
                Lag {
                    bytes: mebibytes << 20,
                    seconds: 0.0,
                },
            )
        };
        assert_eq!(concern(Some(1 << 30), &[lag("node2", 3)], &members), None);
        assert_eq!(concern(None, &[lag("a backup", 300)], &members), None);
        let told = concern(Some(7 << 20), &[lag("node2", 300), lag("node3", 1)], &members).unwrap();
        assert!(told.starts_with("only 7 MB are free"), "{told}");
        assert!(told.ends_with("node2 is 300 MB of WAL behind the primary"), "{told}");
    }
}
