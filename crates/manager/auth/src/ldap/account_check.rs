//! Compares all LDAP accounts with the directory: links them, updates their groups, and suspends those of leavers.

use conclave_runtime::clock;
use conclave_store::{LdapAccount, LdapPerson};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};

use super::directory::{Directory, GroupMappings, Query};
use super::leavers::{self, EntryState, Observation, Verdict};
use super::session::{NamedEntry, Session};
use super::{Ldap, LdapError, entry};

const ACCOUNTS_PER_SESSION: usize = 50;
const CONCURRENT_SESSIONS: usize = 4;
const MAX_SUSPENSIONS_PER_CHECK: usize = 25;

/// The result of an account check.
#[derive(Debug, Default)]
pub struct AccountCheck {
    /// The accounts that seem to be those of leavers, but for which the evidence is not sufficient.
    pub doubtful: Vec<String>,
    /// The accounts for which the server refuses a search, reveals no permanent ID, or has several entries.
    pub unreadable: Vec<String>,
    /// Whether further leavers wait for the next check.
    pub has_more: bool,
}

struct Finding {
    state: EntryState,
    person: Option<LdapPerson>,
}

/// Looks up accounts in order. The result for an account is `None` if the server refuses one of its searches.
struct AccountQuery<'a> {
    accounts: Vec<&'a LdapAccount>,
    mappings: &'a GroupMappings,
}

impl Query for AccountQuery<'_> {
    type Output = Vec<Option<Finding>>;

    fn run<'a>(
        &'a self,
        directory: &'a Directory,
        mut session: Session<'a>,
    ) -> BoxFuture<'a, Result<Self::Output, LdapError>> {
        Box::pin(async move {
            let mut findings = Vec::new();
            for account in &self.accounts {
                let mut candidates = find_entries(&mut session, account).await?;
                // Several entries with one name neither identify the person nor show that the person has left.
                if candidates.len() > 1 {
                    findings.push(None);
                    continue;
                }
                let Some(found) = candidates.pop() else {
                    findings.push(Some(Finding {
                        state: EntryState::Missing,
                        person: None,
                    }));
                    continue;
                };
                let finding = match session.groups(&found.entry).await {
                    Ok(groups) => classify(account, &found, directory.person(&found, &groups, self.mappings)),
                    // One person with more groups than the server returns must not stop the check of all others.
                    Err(error @ LdapError::Server(ldap3::LdapError::LdapResult { .. })) => {
                        tracing::debug!(username = %account.username, %error, "failed to search for LDAP groups");
                        None
                    }
                    Err(error) => return Err(error),
                };
                findings.push(finding);
            }
            Ok(findings)
        })
    }
}

/// Searches by name first, because many directories have no index of IDs.
async fn find_entries(session: &mut Session<'_>, account: &LdapAccount) -> Result<Vec<NamedEntry>, LdapError> {
    let mut candidates = session.find_by_name(&account.username).await?;
    let Some(subject) = &account.subject else {
        return Ok(candidates);
    };
    candidates.retain(|found| entry::permanent_id(&found.entry).is_none_or(|id| id == *subject));
    if candidates.is_empty() {
        let renamed = session.find_by_id(subject).await?;
        candidates.extend(renamed);
    }
    Ok(candidates)
}

/// Returns `None` if the entry may be another person's, because the server no longer reveals its ID.
fn classify(account: &LdapAccount, found: &NamedEntry, person: LdapPerson) -> Option<Finding> {
    if account.subject.is_some() && person.subject.is_none() {
        return None;
    }
    let state = if entry::is_disabled(&found.entry) {
        EntryState::Disabled
    } else if entry::is_expired(&found.entry, clock::now()) {
        EntryState::Expired
    } else if person.groups.is_empty() {
        EntryState::NoMappedGroup
    } else {
        EntryState::Member
    };
    Some(Finding {
        state,
        person: Some(person),
    })
}

impl Ldap {
    /// Checks all LDAP accounts. Concurrent checks on several nodes are safe.
    ///
    /// # Errors
    /// Fails if no server completes the searches, or if the database is unavailable.
    pub async fn check_accounts(&self) -> Result<AccountCheck, LdapError> {
        let Some(directory) = self.directory().await? else {
            return Ok(AccountCheck::default());
        };
        let accounts = self.store.ldap_accounts().await?;
        let mut checker = Checker {
            mappings: directory.group_mappings().await?,
            directory,
            result: AccountCheck::default(),
        };
        checker.check(&accounts).boxed().await?;
        Ok(checker.result)
    }
}

struct Checker {
    directory: Directory,
    mappings: GroupMappings,
    result: AccountCheck,
}

impl Checker {
    async fn check(&mut self, accounts: &[LdapAccount]) -> Result<(), LdapError> {
        let findings = self.look_up(accounts).await?;
        let scope = self.directory.settings.search_scope();
        let mut active = Vec::new();
        let mut observations = Vec::new();
        let mut deactivated_leavers = Vec::new();
        for (account, finding) in accounts.iter().zip(findings) {
            let person = finding.as_ref().and_then(|finding| finding.person.as_ref());
            let is_unreadable = finding.is_none() || person.is_some_and(|person| person.subject.is_none());
            if account.is_active && is_unreadable {
                self.result.unreadable.push(account.username.to_string());
            }
            let Some(finding) = finding else { continue };
            self.update_member(account, &finding).await?;
            if account.is_active {
                active.push(account);
                observations.push(Observation {
                    state: finding.state,
                    was_seen_here: account.seen_in.as_ref() == Some(&scope),
                });
            } else if account.subject.is_none() && finding.state == EntryState::Missing {
                deactivated_leavers.push(account);
            }
        }
        let mut members = Vec::new();
        let mut leavers = Vec::new();
        for (account, verdict) in active.into_iter().zip(leavers::decide(&observations)) {
            match verdict {
                Verdict::Keep => members.push(account),
                Verdict::Suspend => leavers.push(account),
                Verdict::Report => self.result.doubtful.push(account.username.to_string()),
            }
        }
        // A newcomer would be linked to such an account by name, and would inherit it when it is activated.
        let is_directory_complete = !members.is_empty() && self.result.doubtful.is_empty();
        if is_directory_complete {
            leavers.extend(deactivated_leavers);
        }
        let member_ids: Vec<i32> = members.iter().map(|account| account.id).collect();
        let hours = self.directory.settings.token_hours();
        self.directory
            .store
            .ldap_token_limits_extend(&member_ids, hours)
            .await?;

        // Each check suspends one batch. A batch in which no account is confirmed does not count.
        let mut batches = leavers.chunks(MAX_SUSPENSIONS_PER_CHECK);
        for batch in batches.by_ref() {
            if self.suspend_confirmed(batch, members.first().copied()).await? {
                break;
            }
        }
        self.result.has_more = batches.next().is_some();
        Ok(())
    }

    async fn look_up(&self, accounts: &[LdapAccount]) -> Result<Vec<Option<Finding>>, LdapError> {
        let mut lookups = Vec::new();
        for batch in accounts.chunks(ACCOUNTS_PER_SESSION) {
            let query = AccountQuery {
                accounts: batch.iter().collect(),
                mappings: &self.mappings,
            };
            lookups.push(async move { self.directory.query_any(&query).await });
        }
        let mut results = futures::stream::iter(lookups).buffered(CONCURRENT_SESSIONS).boxed();
        let mut findings = Vec::new();
        while let Some(batch) = results.next().await {
            findings.extend(batch?);
        }
        Ok(findings)
    }

    /// Stores the link and the groups of a person who has access, if they have changed.
    async fn update_member(&self, account: &LdapAccount, finding: &Finding) -> Result<(), LdapError> {
        let (EntryState::Member, Some(person)) = (finding.state, &finding.person) else {
            return Ok(());
        };
        let needs_link = person.subject.is_some() && account.seen_in.as_ref() != Some(&person.seen_in);
        if needs_link || account.is_suspended || account.groups != person.groups {
            let settings = &self.directory.stored.encrypted;
            self.directory
                .store
                .ldap_account_confirm(settings, account, person)
                .await?;
        }
        Ok(())
    }

    /// Looks up leavers again on every server, because one may be an incomplete replica. A server counts only if it
    /// still has `member` afterwards. Returns whether any account was suspended.
    async fn suspend_confirmed(
        &mut self,
        leavers: &[&LdapAccount],
        member: Option<&LdapAccount>,
    ) -> Result<bool, LdapError> {
        let directory = &self.directory;
        let query = AccountQuery {
            accounts: leavers.iter().copied().chain(member).collect(),
            mappings: &self.mappings,
        };
        let mut responses = Vec::new();
        for server in directory.servers.iter() {
            match directory.query(server, &query).await {
                Ok(findings) if member.is_none() || findings.last().is_some_and(is_member) => responses.push(findings),
                Ok(_) => tracing::warn!(server = server.url, "an LDAP server lacks an entry that was just found"),
                Err(error) => tracing::warn!(server = server.url, %error, "failed to confirm leavers with a server"),
            }
        }
        let mut has_suspended = false;
        for (index, account) in leavers.iter().enumerate() {
            let is_disputed = responses.iter().any(|findings| is_member(&findings[index]));
            let finding = responses.iter().find_map(|findings| findings[index].as_ref());
            let Some(finding) = finding.filter(|_| !is_disputed) else {
                self.result.doubtful.push(account.username.to_string());
                continue;
            };
            let reason = finding.state.description();
            let subject = finding.person.as_ref().and_then(|person| person.subject.as_deref());
            let settings = &directory.stored.encrypted;
            if directory
                .store
                .ldap_account_suspend(settings, account, subject, reason)
                .await?
            {
                tracing::info!(username = %account.username, reason, "suspended an LDAP account");
                has_suspended = true;
            }
        }
        Ok(has_suspended)
    }
}

fn is_member(finding: &Option<Finding>) -> bool {
    finding
        .as_ref()
        .is_some_and(|finding| finding.state == EntryState::Member)
}
