//! Deterministic instance IDs.

use conclave_blueprint::topology::IdSource;

/// Generates sequential ID suffixes.
#[derive(Default)]
pub struct SequentialIds(u32);

impl IdSource for SequentialIds {
    fn suffix(&mut self) -> String {
        self.0 += 1;
        format!("{:06}", self.0)
    }
}
