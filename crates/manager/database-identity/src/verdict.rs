//! Compares a database's identity with the cluster state.

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::database_identity::DatabaseToken;
use conclave_cluster_state::settings::{DATABASE_LINEAGE, DATABASE_TOKEN, SettingError};
use conclave_status::{CauseCode, Problem};
use conclave_store::DatabaseIdentity;

use crate::file_plan::has_uploads;

/// The releases before this cluster version did not mark their databases.
const FIRST_VERSION_WITH_IDENTITY: u32 = 5;

/// The result of comparing a database with the cluster state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Current,
    /// The cluster has not marked any database yet, and may claim this one.
    Unclaimed,
    /// The database is this cluster's, but lacks commits that the cluster has seen.
    Outdated,
    /// The database is a copy of the cluster's, on a server that the other nodes do not use.
    OtherServer,
    Empty,
    /// The database belongs to the cluster with this ID, or to an unknown one.
    Foreign(Option<String>),
}

impl Verdict {
    /// Returns the cause for the status, if the verdict needs an operator.
    pub fn problem(&self) -> Option<Problem> {
        let (code, finding) = match self {
            Self::Current | Self::Unclaimed => return None,
            Self::Outdated => (
                CauseCode::DatabaseWentBack,
                "went back in time: it lacks changes that this cluster has committed".to_owned(),
            ),
            Self::OtherServer => (
                CauseCode::DatabaseDiffers,
                "is on another server than the one that most nodes have last reached".to_owned(),
            ),
            Self::Empty => (
                CauseCode::DatabaseEmpty,
                "is empty, but this cluster has stored data before".to_owned(),
            ),
            Self::Foreign(Some(owner)) => (
                CauseCode::DatabaseForeign,
                format!("belongs to another cluster, {owner}"),
            ),
            Self::Foreign(None) => (
                CauseCode::DatabaseForeign,
                "has data but no cluster ID: it belongs to another cluster, or predates the upgrade from 0.4"
                    .to_owned(),
            ),
        };
        Some((code, format!("the database {finding}")))
    }
}

/// The part of the cluster state that describes the database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExpectedDatabase {
    pub(crate) cluster_id: String,
    /// The newest token that the cluster has recorded.
    pub(crate) token: Option<DatabaseToken>,
    /// The server of an external database.
    server: Option<String>,
    /// Whether a release that records no token may have run this cluster.
    is_upgrading: bool,
    /// Whether the file store shows that the cluster has used a database. It is only set if there is no token.
    has_uploads: bool,
}

/// Ignores a renewal that was delayed until after an acceptance.
fn effective_token(lineage: Option<uuid::Uuid>, renewed: Option<DatabaseToken>) -> Option<DatabaseToken> {
    let Some(lineage) = lineage else {
        return renewed;
    };
    let renewed = renewed.filter(|token| token.lineage == lineage);
    Some(renewed.unwrap_or(DatabaseToken { lineage, counter: 0 }))
}

impl ExpectedDatabase {
    /// Reads the expectation from the cluster state.
    ///
    /// # Errors
    /// Fails if a setting cannot be decoded.
    pub fn of(state: &ClusterState) -> Result<Self, SettingError> {
        let token = effective_token(state.setting(&DATABASE_LINEAGE)?, state.setting(&DATABASE_TOKEN)?);
        Ok(Self {
            cluster_id: state.facts().map(|facts| facts.cluster_id.clone()).unwrap_or_default(),
            token,
            server: super::server::recorded(state)?,
            is_upgrading: state.cluster_version() < FIRST_VERSION_WITH_IDENTITY,
            has_uploads: token.is_none() && has_uploads(state.files()),
        })
    }

    /// Judges an identity that was read after the cluster state. The database may be ahead, because it commits first.
    pub fn judge(&self, found: &DatabaseIdentity) -> Verdict {
        let may_be_unmarked = self.token.is_none() && (self.is_upgrading || self.has_uploads);
        match found {
            DatabaseIdentity::Empty if self.token.is_some() || self.has_uploads => Verdict::Empty,
            DatabaseIdentity::Empty => Verdict::Unclaimed,
            DatabaseIdentity::Unmarked if may_be_unmarked => Verdict::Unclaimed,
            DatabaseIdentity::Unmarked => Verdict::Foreign(None),
            DatabaseIdentity::Marked(row) if row.cluster_id != self.cluster_id => {
                Verdict::Foreign(Some(row.cluster_id.clone()))
            }
            DatabaseIdentity::Marked(row) if self.server.as_ref().is_some_and(|server| *server != row.server) => {
                Verdict::OtherServer
            }
            DatabaseIdentity::Marked(row) => {
                let token = self.token.unwrap_or_default();
                if row.is_outdated || row.lineage != token.lineage || row.counter < token.counter {
                    return Verdict::Outdated;
                }
                Verdict::Current
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_store::IdentityRow;
    use uuid::Uuid;

    use super::*;

    fn marked(cluster_id: &str, token: DatabaseToken) -> DatabaseIdentity {
        DatabaseIdentity::Marked(IdentityRow {
            cluster_id: cluster_id.into(),
            lineage: token.lineage,
            counter: token.counter,
            is_outdated: false,
            server: "first".into(),
        })
    }

    fn expecting(token: Option<DatabaseToken>) -> ExpectedDatabase {
        ExpectedDatabase {
            cluster_id: "ours".into(),
            token,
            ..ExpectedDatabase::default()
        }
    }

    #[test]
    fn only_a_new_or_upgraded_cluster_claims_a_database() {
        let first = DatabaseToken::default();
        for (token, is_upgrading, has_uploads, on_empty, on_unmarked) in [
            (None, false, false, Verdict::Unclaimed, Verdict::Foreign(None)),
            (None, true, false, Verdict::Unclaimed, Verdict::Unclaimed),
            (None, true, true, Verdict::Empty, Verdict::Unclaimed),
            (Some(first), true, false, Verdict::Empty, Verdict::Foreign(None)),
            (Some(first), false, false, Verdict::Empty, Verdict::Foreign(None)),
        ] {
            let expected = ExpectedDatabase {
                is_upgrading,
                has_uploads,
                ..expecting(token)
            };
            assert_eq!(expected.judge(&DatabaseIdentity::Empty), on_empty, "{expected:?}");
            assert_eq!(expected.judge(&DatabaseIdentity::Unmarked), on_unmarked, "{expected:?}");
            // A crash directly after the claim leaves this row.
            assert_eq!(expected.judge(&marked("ours", first)), Verdict::Current);
            assert_eq!(
                expected.judge(&marked("theirs", first)),
                Verdict::Foreign(Some("theirs".into()))
            );
        }
    }

    #[test]
    fn an_equal_copy_on_another_server_is_refused() {
        let token = DatabaseToken::default();
        for (server, verdict) in [("first", Verdict::Current), ("second", Verdict::OtherServer)] {
            let expected = ExpectedDatabase {
                server: Some(server.into()),
                ..expecting(Some(token))
            };
            assert_eq!(expected.judge(&marked("ours", token)), verdict);
        }
    }

    /// Runs every sequence of seven steps. A commit that is never published stands for a crash or a failover.
    #[test]
    fn no_order_of_renewals_and_acceptances_gives_a_wrong_verdict() {
        const STEPS: u32 = 7;
        for sequence in 0..4_u32.pow(STEPS) {
            let mut database = DatabaseToken::default();
            let mut copies = Vec::new();
            let mut lineage = None;
            let mut published = None;
            for step in 0..STEPS {
                copies.push(database);
                match sequence / 4_u32.pow(step) % 4 {
                    0 => database.counter += 1,
                    1 => published = Some(database),
                    // A delayed proposal arrives.
                    2 => published = Some(copies[copies.len() / 2]),
                    // An operator accepts the oldest copy.
                    _ => {
                        database = copies[0];
                        database.lineage = Uuid::from_u128(u128::from(step) + 1);
                        lineage = Some(database.lineage);
                    }
                }
                let expected = expecting(effective_token(lineage, published));
                assert_eq!(
                    expected.judge(&marked("ours", database)),
                    Verdict::Current,
                    "{sequence}"
                );
                for copy in copies.iter().filter(|copy| **copy != database) {
                    if published == Some(database) || copy.lineage != database.lineage {
                        assert_eq!(expected.judge(&marked("ours", *copy)), Verdict::Outdated, "{sequence}");
                    }
                }
            }
        }
    }
}
