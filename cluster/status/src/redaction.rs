//! Removes other systems' error texts and the names of users from the status, which needs no login. This module does no
//! I/O.
//!
//! A storage service, a database or the kernel can put anything into an error, including a credential that it was sent.

use crate::details::{ArchiveDetails, ManagedPostgres, Optional, PostgresDetails};
use crate::{Cause, CauseCode, ClusterStatus, Component, Components, Origin};

/// The text that replaces an error in a component's details.
pub const REDACTED: &str = "`conclave status --json` on a node shows this error";

/// The extension of an HTTP request whose sender may read the error texts and the names of users.
#[derive(Debug, Clone, Copy)]
pub struct Administrator;

impl CauseCode {
    /// Returns whether the descriptions of this code hold only fixed text, names of nodes and numbers. The public
    /// description of any other code, including a new one, is its summary.
    pub fn has_public_description(self) -> bool {
        matches!(
            self,
            Self::AuthorityRenewed
                | Self::BackupFromFuture
                | Self::BackupOverdue
                | Self::BackupUnreadable
                | Self::CertificateExpiring
                | Self::ClockSkew
                | Self::ClusterUnclaimed
                | Self::CommitsBlocked
                | Self::CommitsFailing
                | Self::ConnectionsExhausted
                | Self::DatabaseUnreachable
                | Self::DatabaseWritesLost
                | Self::DiskLow
                | Self::DuplicateNode
                | Self::ExecutionsStuck
                | Self::FailoverPaused
                | Self::FilePortBlocked
                | Self::FilesLost
                | Self::FilesMissing
                | Self::FrequentElections
                | Self::LeaderUnreachable
                | Self::LocksBlocking
                | Self::MaintenanceMode
                | Self::MembershipChange
                | Self::MtuBlackHole
                | Self::NetworkLink
                | Self::NoBaseBackup
                | Self::NoLeader
                | Self::NoPrimary
                | Self::NoQuorum
                | Self::NoRedundancy
                | Self::NodeDrained
                | Self::NodeFlapping
                | Self::NodeMarkedDown
                | Self::NodeStarting
                | Self::NodeUnreachable
                | Self::NodeWithoutQuorum
                | Self::OlderRelease
                | Self::OperatorCertificateExpired
                | Self::OperatorCertificateExpiring
                | Self::Overloaded
                | Self::PacketLoss
                | Self::RaftEntriesLost
                | Self::RecoveryPointLate
                | Self::RestartDue
                | Self::RestoreHeld
                | Self::SecretsUnreadable
                | Self::SettingsDiffer
                | Self::SettingsNotApplied
                | Self::TaskStalled
                | Self::VerificationFailed
                | Self::VirtualIpAvoidsNode
                | Self::VirtualIpConflict
                | Self::VirtualIpImpaired
                | Self::VirtualIpUnconfirmed
                | Self::VirtualIpUnreachable
                | Self::WrongDatabase
        )
    }

    /// Returns the text that replaces this code's descriptions in public, unless they are public.
    pub fn public_description(self) -> Option<String> {
        let summary = self.summary().trim_end_matches('.');
        (!self.has_public_description()).then(|| format!("{summary} (`conclave status` on a node has the details)"))
    }
}

impl ClusterStatus {
    /// Returns the status that anyone may read.
    #[must_use]
    pub fn redacted(mut self) -> Self {
        self.causes.iter_mut().for_each(redact_cause);
        self.stopped_nodes.values_mut().for_each(Origin::redact);
        for node in &mut self.nodes {
            node.causes.iter_mut().for_each(redact_cause);
            if let Some(report) = &mut node.report {
                redact_components(&mut report.parts);
                report.missing_agents.redact();
            }
        }
        self
    }
}

fn redact_cause(cause: &mut Cause) {
    if let Some(text) = cause.code.public_description() {
        cause.why = text;
    }
}

fn redact(error: &mut Option<String>) {
    if let Some(text) = error {
        REDACTED.clone_into(text);
    }
}

fn details<D>(component: &mut Option<Component<D>>) -> Option<&mut D> {
    component.as_mut()?.details.as_mut()
}

fn redact_components(parts: &mut Components) {
    for health in parts.health_mut() {
        if let Some(cause) = &mut health.cause
            && let Some(text) = health.code.unwrap_or_default().public_description()
        {
            *cause = text;
        }
    }
    for unknown in parts.other.values_mut() {
        unknown.details = None;
    }
    for archive in [&mut parts.archive, &mut parts.second_archive]
        .into_iter()
        .filter_map(details)
    {
        redact_archive(archive);
    }
    if let Some(Optional::Enabled(messaging)) = details(&mut parts.broker) {
        redact(&mut messaging.broker.cause);
    }
    if let Some(executor) = details(&mut parts.executor) {
        executor
            .missing_protections
            .values_mut()
            .for_each(|reason| REDACTED.clone_into(reason));
    }
    if let Some(files) = details(&mut parts.files) {
        redact(&mut files.error);
        redact(&mut files.watch_failure);
    }
    if let Some(Optional::Enabled(metrics)) = details(&mut parts.metrics)
        && !["starting", "running"].contains(&metrics.influxdb.as_str())
    {
        REDACTED.clone_into(&mut metrics.influxdb);
    }
    match details(&mut parts.postgres) {
        Some(PostgresDetails::Managed(server)) => redact_postgres(server),
        Some(PostgresDetails::External(server)) => redact(&mut server.cause),
        None => {}
    }
    // The reason for a failure quotes the causes that the restart has waited for, and becomes its last message.
    if let Some(restart) = details(&mut parts.restart) {
        if restart.failure.as_ref() == Some(&restart.message) {
            REDACTED.clone_into(&mut restart.message);
        }
        redact(&mut restart.failure);
        restart.requested_by.iter_mut().for_each(Origin::redact);
    }
    for (_, server) in details(&mut parts.servers).into_iter().flatten() {
        redact(&mut server.last_failure);
    }
}

fn redact_archive(archive: &mut ArchiveDetails) {
    redact(&mut archive.wal.trouble);
    redact(&mut archive.backup.error);
    redact(&mut archive.target_error);
    redact(&mut archive.prune_error);
    if let Some(files) = &mut archive.files {
        redact(&mut files.error);
        redact(&mut files.warning);
        redact(&mut files.prune_error);
    }
}

fn redact_postgres(server: &mut ManagedPostgres) {
    redact(&mut server.cause);
    redact(&mut server.upgrade_failure);
    redact(&mut server.repair_failure);
    redact(&mut server.checksums.rebuild_failure);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const MARKER: &str = "session-token";

    /// Puts the marker into each field whose name says that it holds an error, and returns their number.
    fn mark_errors(value: &mut Value) -> usize {
        let is_error = |name: &str| {
            let endings = ["error", "failure", "trouble", "cause", "warning", "influxdb"];
            endings.iter().any(|ending| name.ends_with(ending))
        };
        match value {
            Value::Array(items) => items.iter_mut().map(mark_errors).sum(),
            Value::Object(fields) => {
                let mut count = 0;
                for (name, field) in fields {
                    if is_error(name) && !field.is_object() {
                        *field = json!(MARKER);
                        count += 1;
                    }
                    if name == "missing_protections" {
                        *field = json!({"cpu": MARKER});
                    }
                    count += mark_errors(field);
                }
                count
            }
            _ => 0,
        }
    }

    #[test]
    fn no_error_field_of_a_report_is_public() {
        let released: ClusterStatus = serde_json::from_str(include_str!("../tests/releases/6.json")).unwrap();
        // Encoding adds the fields that were introduced after that release.
        let mut document = json!(released);
        assert!(mark_errors(&mut document) > 100);
        document["nodes"][0]["report"]["parts"]["restart"]["details"]["message"] = json!(MARKER);
        let user = Origin::rest_api(MARKER);
        document["nodes"][0]["report"]["parts"]["restart"]["details"]["requested_by"] = json!(user);
        document["stopped_nodes"] = json!({"node2": user});
        let marked: ClusterStatus = serde_json::from_value(document).unwrap();
        assert!(json!(marked).to_string().contains(MARKER));
        let public = json!(marked.redacted()).to_string();
        assert!(!public.contains(MARKER), "{public}");
        assert!(
            public.contains("one at a time"),
            "a restart's other messages are public"
        );
    }
}
