//! The number of instances that an update changes at a time
//! (docs/applications/deployment-updates.md#a-few-instances-at-a-time).

use std::str::FromStr;

use conclave_types::UPDATE_BATCH_LABEL;

use crate::builtin::PlanError;
use crate::topology::Topology;

/// A value of the label [`UPDATE_BATCH_LABEL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateBatch {
    Count(usize),
    /// A share of the instances of a node or a scaling group. It is rounded down, but never to zero.
    Percent(usize),
}

/// A value that the label [`UPDATE_BATCH_LABEL`] does not accept.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the label {UPDATE_BATCH_LABEL} must be a number of instances from 1, such as `2`, or a percentage from 1% to \
     100%, such as `50%`, but it is `{0}`"
)]
pub struct InvalidUpdateBatch(String);

impl UpdateBatch {
    const DEFAULT: Self = Self::Percent(25);
    /// The value that turns batches off, together with their status checks.
    pub const ALL_AT_ONCE: &str = "100%";

    fn size(self, total: usize) -> usize {
        match self {
            Self::Count(count) => count,
            Self::Percent(percent) => (total * percent / 100).max(1),
        }
    }
}

impl FromStr for UpdateBatch {
    type Err = InvalidUpdateBatch;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let batch = match text.strip_suffix('%') {
            Some(number) => number.parse().map(Self::Percent),
            None => text.parse().map(Self::Count),
        };
        match batch {
            Ok(valid @ (Self::Count(1..) | Self::Percent(1..=100))) => Ok(valid),
            _ => Err(InvalidUpdateBatch(text.to_owned())),
        }
    }
}

/// All values of a deployment's label. A deployment can get several from its groups, and the smallest one applies.
#[derive(Debug, Default)]
pub(crate) struct BatchLimit(Vec<UpdateBatch>);

impl BatchLimit {
    pub(crate) fn of(topology: &Topology) -> Result<Self, PlanError> {
        let values: Result<_, InvalidUpdateBatch> = topology.batch_label.iter().map(|value| value.parse()).collect();
        values
            .map(Self)
            .map_err(|error| PlanError::Parameter(error.to_string()))
    }

    pub(crate) fn is_off(&self) -> bool {
        self.0 == [UpdateBatch::Percent(100)]
    }

    /// Returns how many of `total` instances one batch may have.
    pub(crate) fn size(&self, total: usize) -> usize {
        let sizes = self.0.iter().map(|value| value.size(total));
        sizes.min().unwrap_or_else(|| UpdateBatch::DEFAULT.size(total))
    }
}
