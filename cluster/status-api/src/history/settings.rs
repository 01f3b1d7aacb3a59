//! Derives events from the changes of cluster settings and PostgreSQL parameters. This module does no I/O.

use std::collections::BTreeMap;

use conclave_cluster_state::settings::{CONFIGURATION, FAILOVER_PAUSED, POSTGRES_PARAMETER};
use conclave_cluster_state::{ClusterState, RequestTopic};
use serde::{Deserialize, Serialize};

use super::EventKind;
use super::changes::Changes;

/// The settings whose changes the history already contains.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RecordedSettings {
    revision: u64,
    parameters: BTreeMap<String, String>,
}

impl RecordedSettings {
    fn read(state: &ClusterState) -> Self {
        let prefix = POSTGRES_PARAMETER.prefix();
        let mut parameters = BTreeMap::new();
        for (key, value) in state.settings().range(prefix.to_owned()..) {
            let Some(name) = key.strip_prefix(prefix) else { break };
            parameters.extend(value.as_str().map(|value| (name.to_owned(), value.to_owned())));
        }
        let revision = state.configuration_revision();
        Self { revision, parameters }
    }
}

impl Changes<'_> {
    pub(super) fn record_settings(&mut self) {
        self.record_failover_pause();
        let current = RecordedSettings::read(self.state);
        let recorded = self.summary.settings.replace(current.clone());
        let recorded_revision = recorded.as_ref().map_or(0, |recorded| recorded.revision);
        if current.revision > recorded_revision {
            let changes = self.state.setting_or_default(&CONFIGURATION).changes;
            for change in changes.into_iter().filter(|change| change.revision > recorded_revision) {
                let origin = change.origin.unwrap_or_default();
                self.add(EventKind::SettingsChanged, "cluster", change.text, origin).at = change.at;
            }
        }
        let Some(recorded) = recorded else { return };
        for (name, value) in &current.parameters {
            if recorded.parameters.get(name) != Some(value) {
                let text = format!("the PostgreSQL parameter {name} was set to {value}");
                self.add_setting(POSTGRES_PARAMETER.of(name).key(), text);
            }
        }
        for name in recorded.parameters.keys() {
            if !current.parameters.contains_key(name) {
                let text = format!("the PostgreSQL parameter {name} was unset");
                self.add_setting(POSTGRES_PARAMETER.of(name).key(), text);
            }
        }
    }

    fn record_failover_pause(&mut self) {
        let is_paused = self.state.setting_or_default(&FAILOVER_PAUSED);
        if std::mem::replace(&mut self.summary.is_failover_paused, is_paused) != is_paused {
            let verb = if is_paused { "paused" } else { "resumed" };
            self.add_setting(FAILOVER_PAUSED.key(), format!("automatic failover was {verb}"));
        }
    }

    fn add_setting(&mut self, key: &str, text: String) {
        let origin = self.request_origin(RequestTopic::Setting(key));
        self.add(EventKind::SettingsChanged, "cluster", text, origin);
    }
}
