//! Charges the values that a request computes to the node's memory for requests.

use std::sync::Arc;

use conclave_blueprint::{MemoryBudget, SharedMemory};
use conclave_runtime::Reservation;

/// A result exists as a value of the blueprint language, as a JSON tree and as the text of the response.
const COPIES: usize = 3;

#[derive(Debug)]
struct RequestMemory(Reservation);

impl SharedMemory for RequestMemory {
    fn take(&self, bytes: usize) -> bool {
        self.0.add(bytes.saturating_mul(COPIES)).is_ok()
    }
}

/// Returns a budget whose charges also count for the current request, if that is a read.
pub fn request_budget(budget: MemoryBudget) -> Arc<MemoryBudget> {
    match Reservation::current() {
        Some(reservation) => Arc::new(budget.within(RequestMemory(reservation))),
        None => Arc::new(budget),
    }
}
