//! PostgreSQL parameters that an operator can set for the whole cluster. This module does no I/O.
//!
//! Five of them constrain standbys: a standby does not start if its value is lower than its primary's. Two invariants
//! prevent this for any order of restarts. A standby never starts with a lower value than its control file records, and
//! a primary never starts with a higher one. A higher value therefore takes effect when a restarted standby becomes
//! primary, and a lower value takes effect when the primary is restarted in place.

use std::collections::BTreeMap;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::POSTGRES_PARAMETER;
use conclave_status::details::PendingParameter;

/// A parameter that operators can set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parameter {
    /// The parameter's name in PostgreSQL.
    pub name: &'static str,
    /// The default value if the parameter constrains standbys, and `None` otherwise.
    pub constrained_default: Option<u64>,
    /// The minimum value that Conclave itself needs.
    min: u64,
}

const fn constrained(name: &'static str, value: u64, min: u64) -> Parameter {
    Parameter {
        name,
        constrained_default: Some(value),
        min,
    }
}

const fn unconstrained(name: &'static str) -> Parameter {
    Parameter {
        name,
        constrained_default: None,
        min: 0,
    }
}

/// All parameters that operators can set.
pub const PARAMETERS: [Parameter; 25] = [
    constrained("max_connections", 200, 100),
    constrained("max_locks_per_transaction", 64, 64),
    constrained("max_prepared_transactions", 0, 0),
    constrained("max_wal_senders", 20, 10),
    constrained("max_worker_processes", 8, 8),
    unconstrained("autovacuum_max_workers"),
    unconstrained("autovacuum_naptime"),
    unconstrained("autovacuum_vacuum_scale_factor"),
    unconstrained("checkpoint_timeout"),
    unconstrained("effective_cache_size"),
    unconstrained("effective_io_concurrency"),
    unconstrained("huge_pages"),
    unconstrained("jit"),
    unconstrained("log_autovacuum_min_duration"),
    unconstrained("log_checkpoints"),
    unconstrained("log_lock_waits"),
    unconstrained("log_min_duration_statement"),
    unconstrained("maintenance_work_mem"),
    unconstrained("max_slot_wal_keep_size"),
    unconstrained("max_wal_size"),
    unconstrained("min_wal_size"),
    unconstrained("random_page_cost"),
    unconstrained("shared_buffers"),
    unconstrained("wal_keep_size"),
    unconstrained("work_mem"),
];

/// The reason why a parameter was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParameterError {
    /// The parameter is unknown, or the driver manages it.
    #[error(
        "{0} cannot be set: it is unknown, or Conclave manages it. The supported parameters are: {list}",
        list = names()
    )]
    NotSettable(String),
    /// The value is invalid.
    #[error("{name} = {value:?}: {reason}")]
    Value {
        name: String,
        value: String,
        reason: String,
    },
}

fn names() -> String {
    PARAMETERS.map(|parameter| parameter.name).join(", ")
}

/// Returns the parameter with the given name.
fn find(name: &str) -> Option<&'static Parameter> {
    PARAMETERS.iter().find(|parameter| parameter.name == name)
}

/// Validates a parameter's name, and its value as far as possible without PostgreSQL. A value that passes is safe to
/// write to the configuration file, but PostgreSQL may still reject it.
///
/// # Errors
/// Fails if the parameter cannot be set or the value is invalid.
pub fn check(name: &str, value: &str) -> Result<(), ParameterError> {
    let Some(parameter) = find(name) else {
        return Err(ParameterError::NotSettable(name.to_owned()));
    };
    let rejected = |reason: String| {
        Err(ParameterError::Value {
            name: name.to_owned(),
            value: value.to_owned(),
            reason,
        })
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if value.is_empty() || value.len() > 40 || !value.chars().all(is_allowed) {
        return rejected("expected a number with an optional unit, or a keyword".into());
    }
    if parameter.constrained_default.is_some() {
        match value.parse::<u64>() {
            Ok(number) if number < parameter.min => {
                return rejected(format!("the managers alone need {}", parameter.min));
            }
            Ok(_) => {}
            Err(_) => return rejected("expected an integer".into()),
        }
    }
    if name == "max_slot_wal_keep_size" && value.starts_with('-') {
        return rejected("without a limit, an unused replication slot would fill the disk".into());
    }
    Ok(())
}

/// The role in which a server is about to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartupRole {
    /// The server of a single-node cluster, which has no standbys.
    Standalone,
    /// A primary with standbys.
    Primary,
    Standby,
}

/// The desired parameter values for the whole cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Parameters(pub BTreeMap<String, String>);

impl Parameters {
    /// Reads the parameters from the cluster state. Values that fail [`check`] were not set by Conclave and are
    /// skipped.
    pub fn from_state(state: &ClusterState) -> Self {
        let pairs = PARAMETERS.iter().filter_map(|Parameter { name, .. }| {
            let value = state.setting_or_default(&POSTGRES_PARAMETER.of(name));
            check(name, &value).ok().map(|()| ((*name).to_owned(), value))
        });
        Self(pairs.collect())
    }

    /// Returns whether `jit` is on. PostgreSQL also accepts the unique prefixes of its Boolean words.
    pub(crate) fn uses_jit(&self) -> bool {
        let value = self.0.get("jit").map(|value| value.to_ascii_lowercase());
        value.is_some_and(|value| value == "on" || value.starts_with(['t', 'y', '1']))
    }

    /// Returns the desired value of a parameter that constrains standbys.
    fn desired(&self, parameter: &Parameter, default: u64) -> u64 {
        let set = self.0.get(parameter.name).and_then(|value| value.parse().ok());
        set.unwrap_or(default)
    }

    /// Returns the values to start a server with. `control` holds the values from its control file, if it has one.
    pub(crate) fn effective(
        &self,
        role: StartupRole,
        control: &BTreeMap<&'static str, u64>,
    ) -> BTreeMap<String, String> {
        let mut effective = self.0.clone();
        for (parameter, default) in constrained_parameters() {
            let desired = self.desired(parameter, default);
            let recorded = control.get(parameter.name).copied();
            let value = match (role, recorded) {
                (StartupRole::Standby, Some(recorded)) => desired.max(recorded),
                (StartupRole::Primary, Some(recorded)) => desired.min(recorded),
                _ => desired,
            };
            effective.insert(parameter.name.to_owned(), value.to_string());
        }
        effective
    }

    /// Returns the standby-constraining parameters whose desired value differs from `running`, the values that the
    /// server was started with.
    pub fn pending(&self, running: &BTreeMap<String, u64>) -> Vec<PendingParameter> {
        let differs = |(parameter, default): (&'static Parameter, u64)| {
            let desired = self.desired(parameter, default);
            let running = *running.get(parameter.name)?;
            (desired != running).then(|| PendingParameter {
                name: parameter.name.to_owned(),
                wanted: desired,
                running,
            })
        };
        constrained_parameters().filter_map(differs).collect()
    }
}

fn constrained_parameters() -> impl Iterator<Item = (&'static Parameter, u64)> {
    let with_default = |parameter: &'static Parameter| Some((parameter, parameter.constrained_default?));
    PARAMETERS.iter().filter_map(with_default)
}

/// Returns the names of the parameters that constrain standbys.
pub(crate) fn constrained_names() -> Vec<&'static str> {
    constrained_parameters().map(|(parameter, _)| parameter.name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parameters(pairs: &[(&str, &str)]) -> Parameters {
        Parameters(
            pairs
                .iter()
                .map(|(name, value)| ((*name).into(), (*value).into()))
                .collect(),
        )
    }

    #[test]
    fn managed_parameters_and_invalid_values_are_rejected() {
        assert!(check("max_connections", "300").is_ok());
        assert!(check("work_mem", "16MB").is_ok());
        for (name, value) in [
            ("fsync", "off"),
            ("synchronous_commit", "off"),
            ("max_connections", "10"),
            ("max_connections", "many"),
            ("work_mem", "1'\nfsync=off"),
            ("work_mem", ""),
            ("max_slot_wal_keep_size", "-1"),
        ] {
            assert!(check(name, value).is_err(), "{name} = {value}");
        }
    }

    #[test]
    fn jit_is_on_for_each_spelling_of_true() {
        let uses_jit = |value| parameters(&[("jit", value)]).uses_jit();
        assert_eq!(["on", "ON", "true", "y", "1"].map(uses_jit), [true; 5]);
        assert_eq!(["off", "of", "false", "no", "0"].map(uses_jit), [false; 5]);
        assert!(!Parameters::default().uses_jit());
    }

    #[test]
    fn standby_value_is_never_below_primary_value() {
        let value = |wanted: &str, role, recorded: u64| {
            let control = BTreeMap::from([("max_connections", recorded)]);
            parameters(&[("max_connections", wanted)]).effective(role, &control)["max_connections"].clone()
        };
        assert_eq!(value("300", StartupRole::Standby, 200), "300");
        assert_eq!(
            value("300", StartupRole::Primary, 200),
            "200",
            "a higher value takes effect when a standby is promoted"
        );
        assert_eq!(
            value("100", StartupRole::Standby, 200),
            "200",
            "the primary must be lowered first"
        );
        assert_eq!(value("100", StartupRole::Primary, 200), "100");
        assert_eq!(value("300", StartupRole::Standalone, 200), "300");
    }

    proptest::proptest! {
        /// Restarts nodes in any order, in place or with a change of primary, while the operator changes the desired
        /// value. A standby's value must never be lower than the primary's. A standby's control file records the value
        /// that its primary was last started with.
        #[test]
        fn any_order_of_restarts_keeps_standbys_alive(
            steps in proptest::collection::vec((0..3usize, 0..3u8, 100..400u64), 1..60),
        ) {
            let mut wanted = 200;
            let mut running = [200u64; 3];
            let mut primary = 0;
            for (node, action, number) in steps {
                match action {
                    0 => wanted = number,
                    1 => {
                        let role = if node == primary { StartupRole::Primary } else { StartupRole::Standby };
                        let recorded = if node == primary { running[node] } else { running[primary] };
                        let control = BTreeMap::from([("max_connections", recorded)]);
                        let parameters = parameters(&[("max_connections", &wanted.to_string())]);
                        running[node] = parameters.effective(role, &control)["max_connections"].parse().unwrap();
                    }
                    // A promoted node keeps its running value, and the other nodes then follow that value.
                    _ => {
                        let enough = running.iter().all(|value| *value >= running[node]);
                        // A rolling restart only promotes a node if no other node has a lower value. Otherwise it
                        // restarts those nodes first.
                        if enough {
                            primary = node;
                        }
                    }
                }
                for value in running {
                    proptest::prop_assert!(value >= running[primary], "{running:?}, primary {primary}");
                }
            }
        }
    }
}
