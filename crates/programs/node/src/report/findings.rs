//! The problem and the details of each component, and the task whose success is its evidence.

use std::collections::BTreeMap;
use std::time::Instant;

use conclave_cluster_state::ClusterState;
use conclave_consensus::Consensus;
use conclave_net::{CA_RENEWAL_NOTICE, Validity};
use conclave_runtime::clock;
use conclave_status::details::{
    ArchiveDetails, BrokerDetails, CertificateDetails, ConfigurationDetails, DiskDetails, ExecutorDetails,
    FilesDetails, LinkDetails, MetricsDetails, Optional, PostgresDetails, RaftDetails, RaftRole, RequestsDetails,
    SecretsDetails, ServerDetails, StoreDetails, VirtualIpDetails,
};
use conclave_status::rolling_restart::RollingRestart;
use conclave_status::{CauseCode, Problem};
use conclave_status_api::stored_restart;
use conclave_types::TargetRole;
use jiff::{SignedDuration, Timestamp};

use super::evidence::{Evidence, Finding};
use super::{HealthReporter, RESTART_TASK};
use crate::{api_probe, condition, disk, file_probe, ldap_probe, links, operations, secrets, store_probe};

/// The operator's certificate is reported for this long before it expires, or for the last sixth of its lifetime if
/// that is shorter. Tools that renew certificates do so earlier.
const EXPIRY_NOTICE: SignedDuration = SignedDuration::from_hours(30 * 24);

impl HealthReporter {
    pub(super) fn archive(&self, role: TargetRole) -> Option<Finding<ArchiveDetails>> {
        let (problem, details) = self.backups.health(role)?;
        let evidence = match details.files {
            Some(_) if self.database.managed().is_none() => {
                Evidence::Task(role.pick("state archiver", "second state archiver"))
            }
            Some(_) => Evidence::Task(role.pick("WAL archiver", "second WAL archiver")),
            None => Evidence::Disabled,
        };
        Some(Finding {
            evidence,
            problem,
            details: Some(details),
        })
    }

    pub(super) fn broker(&self) -> Finding<Optional<BrokerDetails>> {
        if self.database_only {
            return Finding::disabled(Some(Optional::DISABLED));
        }
        let (problem, details) = self.messaging.health();
        Finding::new("broker", problem, Optional::Enabled(details))
    }

    pub(super) fn certificate(&self) -> Finding<CertificateDetails> {
        let now = clock::now();
        let validity = self.identity.credentials.validity();
        let own_problem = own_certificate_problem(validity, now);
        let operators = self
            .operator_certificate
            .get()
            .map(|certificate| certificate.validity());
        let details = CertificateDetails {
            from: validity.from,
            until: validity.until,
            expires_in_seconds: Some(validity.until.duration_since(now).as_secs()),
            operator_until: operators.map(|validity| validity.until),
        };
        // The component `configuration` reports a setting that cannot be decoded.
        let authority = self.consensus.state().borrow().client_facing_ca().ok().flatten();
        let problem = own_problem
            .or_else(|| operator_certificate_problem(operators?, now))
            .or_else(|| renewed_authority_problem(authority?.previous_until?, now));
        Finding::new("certificate renewal", problem, details)
    }

    pub(super) fn configuration(&self) -> Finding<ConfigurationDetails> {
        let undecodable = setting_problem(&self.consensus.state().borrow());
        let problem = raft_history_problem(self.consensus.is_duplicate(), &self.consensus.lost_entry_dirs());
        let problem = problem
            .or_else(|| older_release_problem(&self.consensus))
            .or(undecodable);
        Finding::new(condition::TASK, problem, self.settings.details())
    }

    pub(super) fn disk(&self) -> Finding<DiskDetails> {
        let probe = &self.monitors.disk;
        let space = probe.space();
        let shortage = probe.shortage().or_else(|| probe.file_shortage());
        let low = shortage.map(with_code(CauseCode::DiskLow));
        Finding {
            evidence: Evidence::Task(disk::TASK),
            problem: probe.failure().map(with_code(CauseCode::DiskHung)).or(low),
            details: space.map(|space| DiskDetails {
                free_bytes: space.free,
                uses: self.workdirs.space_uses(),
                total_bytes: space.total,
                free_inodes: space.inodes.map(|inodes| inodes.free),
                total_inodes: space.inodes.map(|inodes| inodes.total),
                sync_ms: probe.sync_time().and_then(|time| time.as_millis().try_into().ok()),
            }),
        }
    }

    pub(super) fn executor(&self) -> Finding<ExecutorDetails> {
        // A replaced node is drained too, and has its own cause.
        let is_replaced = self
            .consensus
            .state()
            .borrow()
            .data_nodes()
            .is_replaced(self.consensus.me());
        let cause = (self.executor.is_drained() && !is_replaced).then(|| {
            let name = &self.identity.name;
            format!("the node is drained and takes no new work: run `conclave cluster undrain {name}` to end this")
        });
        let missing = self.sandboxes.missing().iter();
        let details = ExecutorDetails {
            missing_protections: missing
                .map(|(name, reason)| ((*name).to_owned(), reason.clone()))
                .collect(),
            ..self.executor.stats()
        };
        Finding::new(
            operations::PROBE_TASK,
            self.workdirs
                .commit_problem()
                .or(cause.map(with_code(CauseCode::NodeDrained))),
            details,
        )
    }

    pub(super) fn file_tree(&self) -> Finding<FilesDetails> {
        let status = self.files.status();
        if *self.monitors.is_file_port_blocked.borrow() {
            let cause = "it cannot store files, because too few nodes respond on their file port".to_owned();
            return Finding::new(file_probe::TASK, Some((CauseCode::FilePortBlocked, cause)), status);
        }
        let version = self.consensus.state().borrow().files().version();
        let latest = (status.missing > 0 || status.applied < version).then_some(version);
        let mut backlog = self.memory.backlog.lock();
        // Until the database is ready, a starting node may not know about all the files that it is missing.
        let is_late = if !*self.schema.borrow() {
            latest.is_some()
        } else {
            backlog.is_late(Instant::now(), status.applied, latest)
        };
        let node_count = self.consensus.state().borrow().nodes().len();
        let problem = files_problem(&status, is_late, node_count);
        Finding::new(file_probe::TASK, problem, status)
    }

    pub(super) fn ldap(&self) -> Finding<()> {
        let of_servers = self.ldap_server_problem.borrow().clone();
        let of_check = self.ldap_check_problem.borrow().clone();
        let problems = [of_servers, of_check.map(with_code(CauseCode::LdapCheckIncomplete))];
        let worst = problems.into_iter().flatten().max_by_key(|(code, _)| code.severity());
        Finding::new(ldap_probe::TASK, worst, ())
    }

    pub(super) fn links(&self) -> Finding<BTreeMap<String, LinkDetails>> {
        let view = self.gossip.view();
        let state = self.consensus.state().borrow().clone();
        let name = |id| {
            let node = state.nodes().get(&id);
            node.map_or_else(|| format!("node {id}"), |node| node.name.clone())
        };
        let problem = links::problem(&view, name);
        let details = view.iter().map(|(id, peer)| (name(*id), links::details(peer)));
        Finding::new("gossip heartbeats", problem, details.collect())
    }

    pub(super) fn metrics(&self) -> Finding<Optional<MetricsDetails>> {
        if self.database_only {
            return Finding::disabled(Some(Optional::DISABLED));
        }
        let (cause, details) = self.metrics.health();
        Finding::new(
            "InfluxDB",
            cause.map(with_code(CauseCode::MetricsUnavailable)),
            Optional::Enabled(details),
        )
    }

    pub(super) fn postgres(&self) -> Finding<PostgresDetails> {
        let (problem, details) = self.database.health();
        Finding::new(conclave_postgres::PROBE_TASK, problem, details)
    }

    pub(super) fn raft(&self) -> Finding<RaftDetails> {
        let leadership = self.consensus.leadership().borrow().clone();
        let voters = self.consensus.voters();
        let role = match &voters {
            _ if leadership.is_leader => RaftRole::Leader,
            Some(voters) if voters.contains(&self.consensus.me()) => RaftRole::Follower,
            Some(_) => RaftRole::Learner,
            None => RaftRole::Changing,
        };
        let condition = RaftCondition {
            has_quorum: leadership.has_quorum,
            is_admitted: self.consensus.is_admitted(),
            is_leader_unreachable: self.consensus.is_leader_unreachable(),
            is_membership_changing: voters.is_none(),
        };
        let elections = self.elections.borrow();
        let details = RaftDetails {
            role,
            term: leadership.term,
            leader: leadership.leader.map(|id| id.0),
            voters: voters.map(|voters| voters.iter().map(|id| id.0).collect()),
            leader_changes: elections.leader_changes,
            recent_leadership_losses: elections.recent_losses(),
        };
        Finding::new("leadership", condition.problem(), details)
    }

    /// While the database is unreachable, requests also wait and fail, but the `store` component names that cause.
    pub(super) fn requests(&self) -> Finding<RequestsDetails> {
        let cause = match self.monitors.api.failing_for() {
            _ if !self.monitors.store.responds() => None,
            Some(time) => Some(format!("it has not served a probe request for {} s", time.as_secs())),
            None => self
                .shedder
                .is_shedding()
                .then(|| "it is rejecting excess requests with 503".to_owned()),
        };
        let overload = cause.map(with_code(CauseCode::Overloaded));
        let internal_errors = self
            .requests
            .internal_errors()
            .map(with_code(CauseCode::InternalErrors));
        Finding::new(api_probe::TASK, overload.or(internal_errors), self.requests.details())
    }

    pub(super) fn restart(&self) -> Finding<RollingRestart> {
        let stored = stored_restart(&self.consensus.state().borrow());
        Finding {
            evidence: Evidence::Task(RESTART_TASK),
            problem: stored
                .as_ref()
                .err()
                .map(|error| (CauseCode::SettingUndecodable, error.to_string())),
            details: stored.unwrap_or_default(),
        }
    }

    /// Only the leader's details are authoritative, because only the leader rotates keys.
    pub(super) fn secrets(&self) -> Finding<SecretsDetails> {
        let details = SecretsDetails {
            unavailable_providers: self.secrets.unavailable_providers(),
            ..self.secrets.rotation()
        };
        let is_leader = self.consensus.leadership().borrow().is_leader;
        let cause = (is_leader && details.unreadable > 0)
            .then(|| format!("no key of this cluster can decrypt {} values", details.unreadable));
        let problem = cause.map(with_code(CauseCode::SecretsUnreadable));
        Finding::new(secrets::ROTATION_TASK, problem, details)
    }

    pub(super) fn servers(&self) -> Finding<BTreeMap<String, ServerDetails>> {
        let (problem, details) = self.servers.health();
        Finding::new("management worker", problem, details)
    }

    pub(super) fn store(&self) -> Finding<StoreDetails> {
        let has_schema = *self.schema.borrow();
        let has_quorum = self.consensus.leadership().borrow().has_quorum;
        let is_checking_claim = has_quorum && !*self.monitors.is_claim_checked.borrow();
        let problem = store_problem(is_checking_claim, has_schema, self.monitors.store.responds());
        let problem = self.database_guard.problem().or(problem);
        Finding::new(store_probe::TASK, problem, self.monitors.store.details())
    }

    pub(super) fn virtual_ip(&self) -> Finding<VirtualIpDetails> {
        // The job is the last part of the node to start.
        if !self.virtual_ip.has_started() {
            return Finding::disabled(None);
        }
        let (problem, details) = self.virtual_ip.health().unzip();
        Finding {
            evidence: Evidence::Task(conclave_virtual_ip::TASK),
            problem: problem.flatten(),
            details,
        }
    }

    pub(super) fn webhooks(&self) -> Finding<()> {
        Finding::new(
            "history",
            self.webhooks.get().cause().map(with_code(CauseCode::WebhookFailing)),
            (),
        )
    }
}

/// The facts that decide the health of the `raft` component.
struct RaftCondition {
    has_quorum: bool,
    is_admitted: bool,
    is_leader_unreachable: bool,
    is_membership_changing: bool,
}

impl RaftCondition {
    fn problem(&self) -> Option<Problem> {
        let problem = if !self.has_quorum && !self.is_admitted {
            Some((
                CauseCode::NodeWithoutQuorum,
                "no quorum: it has started, and is waiting to compare its Raft log with the other nodes; once a \
                 majority responds, it waits up to 15 s times `timeout_scale` for the rest",
            ))
        } else if !self.has_quorum {
            Some((
                CauseCode::NodeWithoutQuorum,
                "no quorum: a majority of the nodes is unreachable",
            ))
        } else if self.is_leader_unreachable {
            Some((
                CauseCode::LeaderUnreachable,
                "its requests to the leader fail, although the leader's heartbeats arrive",
            ))
        } else if self.is_membership_changing {
            Some((CauseCode::MembershipChange, "a membership change is in progress"))
        } else {
            None
        };
        problem.map(|(code, cause)| (code, cause.to_owned()))
    }
}

fn store_problem(is_checking_claim: bool, has_schema: bool, responds: bool) -> Option<Problem> {
    let problem = if is_checking_claim {
        Some((CauseCode::NodeStarting, "the claim in the backup target is being read"))
    } else if !has_schema {
        Some((CauseCode::NodeStarting, "the database schema is being prepared"))
    } else if !responds {
        Some((
            CauseCode::DatabaseUnreachable,
            "the database is not responding through this node",
        ))
    } else {
        None
    };
    problem.map(|(code, cause)| (code, cause.to_owned()))
}

fn raft_history_problem(is_duplicate: bool, lost_entry_dirs: &[String]) -> Option<Problem> {
    if is_duplicate {
        let cause = "another machine with this node's identity responds at its address, so this one does not take part";
        return Some((CauseCode::DuplicateNode, cause.to_owned()));
    }
    if lost_entry_dirs.is_empty() {
        return None;
    }
    let cause = format!(
        "the cluster has lost committed Raft entries; this node keeps them in {}, and their files in files/quarantine",
        lost_entry_dirs.join(" and ")
    );
    Some((CauseCode::RaftEntriesLost, cause))
}

fn older_release_problem(consensus: &Consensus) -> Option<Problem> {
    let older = consensus.older_members();
    let state = consensus.state().borrow().clone();
    let names: Vec<&str> = older
        .iter()
        .filter_map(|id| Some(state.nodes().get(id)?.name.as_str()))
        .collect();
    let cause = format!(
        "an older release of Conclave runs on {}, so this node exchanges no Raft messages with it",
        names.join(" and ")
    );
    (!names.is_empty()).then_some((CauseCode::OlderRelease, cause))
}

fn setting_problem(state: &ClusterState) -> Option<Problem> {
    let error = state.setting_errors().pop()?;
    Some((CauseCode::SettingUndecodable, error.to_string()))
}

fn files_problem(status: &FilesDetails, is_late: bool, node_count: usize) -> Option<Problem> {
    // While files are still arriving, their copies may only be unreachable.
    let may_be_in_transit = status.missing > 0 && node_count > 1;
    if status.lost > 0 && status.error.is_none() && !may_be_in_transit {
        // The status is public, so it names no paths.
        let cause = format!(
            "{} files have no intact copy: `conclave files scrub` names them",
            status.lost
        );
        return Some((CauseCode::FilesLost, cause));
    }
    let cause = match &status.error {
        Some(error) => Some(error.clone()),
        None if is_late && status.missing_chunks > 0 && node_count == 1 => Some(format!(
            "the contents of {} files are lost, because no other node can provide them: stop this node \
             and run `conclave backup restore`",
            status.missing
        )),
        None if status.lost > 0 => Some(format!(
            "no reachable node has an intact copy of {} files: `conclave files scrub` names them",
            status.lost
        )),
        None if is_late && status.missing > 0 => Some(format!("{} files are still being replicated", status.missing)),
        None if status.watch_failure.is_some() => status.watch_failure.clone(),
        None if is_late => Some("the resource directory has not caught up with recent changes".to_owned()),
        None => None,
    };
    let is_failing = status.error.is_some() || cause == status.watch_failure;
    let code = if is_failing {
        CauseCode::FilesFailing
    } else {
        CauseCode::FilesMissing
    };
    cause.map(with_code(code))
}

/// The renewal of the node's certificate is due long before expiry, so it is considered to have failed once half of the
/// time between the two has passed.
fn own_certificate_problem(validity: Validity, now: Timestamp) -> Option<Problem> {
    let overdue = validity.renewal_time() + (validity.until.duration_since(validity.renewal_time())) / 2;
    (now > overdue).then(|| {
        let cause = format!(
            "it expires at {} and has not been renewed; the manager's log has the cause",
            validity.until
        );
        (CauseCode::CertificateExpiring, cause)
    })
}

fn renewed_authority_problem(previous_until: Timestamp, now: Timestamp) -> Option<Problem> {
    // A clock that was ahead may have renewed the CA years early.
    (now >= previous_until - CA_RENEWAL_NOTICE).then(|| {
        let cause = format!("the CA was renewed, and clients can use an older ca.pem only until {previous_until}");
        (CauseCode::AuthorityRenewed, cause)
    })
}

fn operator_certificate_problem(validity: Validity, now: Timestamp) -> Option<Problem> {
    let Validity { from, until } = validity;
    if now > until {
        return Some((
            CauseCode::OperatorCertificateExpired,
            format!("tls.certificate_file expired at {until}"),
        ));
    }
    let notice = EXPIRY_NOTICE.min(until.duration_since(from) / 6);
    let is_expiring = until.duration_since(now) < notice;
    is_expiring.then(|| {
        (
            CauseCode::OperatorCertificateExpiring,
            format!("tls.certificate_file expires at {until}"),
        )
    })
}

fn with_code(code: CauseCode) -> impl Fn(String) -> Problem {
    move |cause| (code, cause)
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::settings::FAILOVER_PAUSED;
    use conclave_cluster_state::{Command, Proposal, RequestId};

    use super::*;

    fn day(number: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * number)
    }

    fn code_of(problem: Option<Problem>) -> Option<CauseCode> {
        problem.map(|(code, _)| code)
    }

    #[test]
    fn a_node_is_starting_until_the_schema_is_ready() {
        for responds in [false, true] {
            assert_eq!(
                code_of(store_problem(false, false, responds)),
                Some(CauseCode::NodeStarting)
            );
        }
        assert_eq!(
            code_of(store_problem(false, true, false)),
            Some(CauseCode::DatabaseUnreachable)
        );
        assert_eq!(code_of(store_problem(false, true, true)), None);
    }

    #[test]
    fn raft_reports_its_most_serious_problem() {
        let mut condition = RaftCondition {
            has_quorum: true,
            is_admitted: true,
            is_leader_unreachable: false,
            is_membership_changing: false,
        };
        assert_eq!(code_of(condition.problem()), None);
        condition.is_membership_changing = true;
        assert_eq!(code_of(condition.problem()), Some(CauseCode::MembershipChange));
        condition.is_leader_unreachable = true;
        assert_eq!(code_of(condition.problem()), Some(CauseCode::LeaderUnreachable));
        condition.has_quorum = false;
        assert_eq!(code_of(condition.problem()), Some(CauseCode::NodeWithoutQuorum));
        condition.is_admitted = false;
        let (_, cause) = condition.problem().unwrap();
        assert!(cause.contains("waiting to compare"), "{cause}");
    }

    #[test]
    fn clones_and_lost_raft_entries_are_reported() {
        assert_eq!(code_of(raft_history_problem(false, &[])), None);
        assert_eq!(code_of(raft_history_problem(true, &[])), Some(CauseCode::DuplicateNode));
        let (code, cause) = raft_history_problem(false, &["raft.lost-2-40".into()]).unwrap();
        assert_eq!(code, CauseCode::RaftEntriesLost);
        assert!(cause.contains("raft.lost-2-40"), "{cause}");
    }

    #[test]
    fn an_undecodable_setting_is_reported_by_name() {
        let mut state = ClusterState::default();
        assert_eq!(code_of(setting_problem(&state)), None);
        let command = Command::PutSetting {
            key: FAILOVER_PAUSED.key().into(),
            value: "not a boolean".into(),
        };
        let request = RequestId(uuid::Uuid::from_u128(1));
        state.apply(1, Proposal::new(request, Timestamp::UNIX_EPOCH, command));
        let (code, cause) = setting_problem(&state).unwrap();
        assert_eq!(code, CauseCode::SettingUndecodable);
        assert!(cause.contains(FAILOVER_PAUSED.key()), "{cause}");
    }

    #[test]
    fn missing_files_are_reported_once_they_are_late() {
        let mut status = FilesDetails {
            missing: 2,
            missing_chunks: 5,
            ..FilesDetails::default()
        };
        assert_eq!(code_of(files_problem(&status, false, 3)), None);
        for (node_count, expected) in [(3, "2 files are still being replicated"), (1, "2 files are lost")] {
            let (code, cause) = files_problem(&status, true, node_count).unwrap();
            assert_eq!(code, CauseCode::FilesMissing);
            assert!(cause.contains(expected), "{cause}");
        }
        status.error = Some("the disk is full".into());
        assert_eq!(code_of(files_problem(&status, true, 3)), Some(CauseCode::FilesFailing));
    }

    #[test]
    fn the_nodes_certificate_is_reported_when_its_renewal_is_overdue() {
        // The renewal is due on day 60.
        let validity = Validity {
            from: day(0),
            until: day(90),
        };
        let code_on = |today| code_of(own_certificate_problem(validity, day(today)));
        assert_eq!(code_on(75), None);
        assert_eq!(code_on(76), Some(CauseCode::CertificateExpiring));
        assert_eq!(code_on(91), Some(CauseCode::CertificateExpiring));
    }

    #[test]
    fn the_operators_certificate_is_reported_after_tools_would_have_renewed_it() {
        let code = |lifetime, today| {
            let from = day(0);
            let until = day(lifetime);
            operator_certificate_problem(Validity { from, until }, day(today)).map(|(code, _)| code)
        };
        assert_eq!(code(365, 334), None);
        assert_eq!(code(365, 336), Some(CauseCode::OperatorCertificateExpiring));
        assert_eq!(code(90, 65), None);
        assert_eq!(code(90, 76), Some(CauseCode::OperatorCertificateExpiring));
        assert_eq!(code(90, 91), Some(CauseCode::OperatorCertificateExpired));
    }
}
