//! Early warnings about replication lag. They appear in the status, so that an operator can act before a
//! failover becomes necessary or impossible.

use conclave_status::details::Lag;

use super::task::DriverTask;
use crate::DatabaseError;

/// Lag above which the status shows a warning. A standby that is further behind would delay a failover.
const MAX_LAG_BYTES: i64 = 64 << 20;

impl DriverTask {
    /// Checks the lag of the standbys, if this node is the primary.
    pub(super) async fn update_health_warnings(&self, in_recovery: bool) -> Result<(), DatabaseError> {
        let lags = match &self.session {
            Some(session) if !in_recovery => session.lags().await?,
            _ => Vec::new(),
        };
        let members: Vec<String> = {
            let state = self.shared.state.borrow();
            state.nodes().values().map(|node| node.name.clone()).collect()
        };
        let warning = warning(&lags, &members);
        self.shared.details.send_modify(|details| {
            details.lag = lags.into_iter().filter(|(name, _)| members.contains(name)).collect();
        });
        self.shared.warning.send_if_modified(|old| {
            let changed = *old != warning;
            *old = warning;
            changed
        });
        Ok(())
    }
}

fn warning(lags: &[(String, Lag)], members: &[String]) -> Option<String> {
    let lagging = lags
        .iter()
        .filter(|(name, lag)| lag.bytes > MAX_LAG_BYTES && members.contains(name))
        .map(|(name, lag)| format!("{name} is {} MB of WAL behind the primary", lag.bytes >> 20));
    let all: Vec<String> = lagging.collect();
    (!all.is_empty()).then(|| all.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_lagging_members() {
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
        assert_eq!(warning(&[lag("node2", 3)], &members), None);
        assert_eq!(warning(&[lag("a backup", 300)], &members), None);
        let message = warning(&[lag("node2", 300), lag("node3", 1)], &members).unwrap();
        assert!(
            message.ends_with("node2 is 300 MB of WAL behind the primary"),
            "{message}"
        );
    }
}
