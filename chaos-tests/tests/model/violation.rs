//! The ways in which a run can fail.

use std::fmt;

/// Shrinking keeps a smaller scenario only if it violates the same invariant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    CreatedTwice,
    Orphaned,
    DeletedWithoutConsent,
    DeletedUnderConsumer,
    /// A resource was put into, or connected to, one that does not exist.
    MissingDependency,
    ConcurrentExecutions,
    WrongState,
    WrongHealth,
    /// A resource has another value than its blueprint and inputs give it.
    WrongValue,
    /// A deployment's blueprint, inputs, labels or name differ from what its users have asked for.
    WrongSettings,
    /// A valid blueprint or deployment was refused.
    NotAccepted,
    NotOperable,
    NeedlessOperation,
    Stuck,
    ServerError,
}

#[derive(Debug, Clone)]
pub struct Violation {
    pub invariant: Invariant,
    pub detail: String,
}

pub type Checked<T = ()> = Result<T, Violation>;

impl Invariant {
    pub fn violated<T>(self, detail: String) -> Checked<T> {
        Err(Violation {
            invariant: self,
            detail,
        })
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?}: {}", self.invariant, self.detail)
    }
}
