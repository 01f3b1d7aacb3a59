//! Decides which manager claims an execution, and which node may use a deployment's directories.

/// An attempt that needs a deployment's directories.
#[derive(Debug, Clone, Copy)]
pub struct Applicant<'a> {
    /// The node on which the attempt would run.
    pub node: &'a str,
    /// Whether its execution has not ended yet.
    pub is_active: bool,
    /// Whether the user forced its execution to start beside others.
    pub is_forced: bool,
    /// Whether `workflows.spread_operations` lets several nodes use the directories.
    pub is_spread: bool,
}

/// An attempt that has a lease on the directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    pub node: String,
    /// Whether the attempt belongs to the applicant's execution.
    pub is_same_execution: bool,
    /// Whether its execution has ended, or continues without it.
    pub is_stopping: bool,
}

/// The response to a request for a deployment's directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    Granted,
    /// The attempt must run on this other node, or wait until that node has released the directories.
    HeldBy(String),
    /// The processes of an earlier execution on this node must end first.
    Stopping(String),
    /// The applicant's execution has ended.
    Ended,
}

/// Decides whether an attempt may start on its node.
pub fn admit(applicant: Applicant<'_>, holders: &[Holder]) -> Admission {
    if !applicant.is_active {
        return Admission::Ended;
    }
    let must_end_first = |holder: &&Holder| holder.is_stopping && (holder.is_same_execution || !applicant.is_forced);
    if let Some(holder) = holders.iter().find(must_end_first) {
        return Admission::Stopping(holder.node.clone());
    }
    let is_held_here = holders.iter().any(|holder| holder.node == applicant.node);
    match holders.first() {
        Some(holder) if !is_held_here && !applicant.is_spread => Admission::HeldBy(holder.node.clone()),
        _ => Admission::Granted,
    }
}

/// Returns the manager that claims an execution without an owner: the one that holds the deployment's directories if
/// it is available, and otherwise the one that the hash ring has assigned.
pub fn claimant<'a>(holder: Option<&'a str>, assigned: Option<&'a str>, available: &[String]) -> Option<&'a str> {
    let is_available = |holder: &&str| available.iter().any(|name| name == holder);
    holder.filter(is_available).or(assigned)
}
