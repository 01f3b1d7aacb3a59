//! Limits the total memory used by request bodies on this node.
//!
//! Parsed JSON can take 70 times as much memory as its text, so a body is charged for its values as well as its bytes.

use std::collections::HashMap;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use conclave_services::{Error, Result};
use futures::StreamExt;
use parking_lot::{Mutex, MutexGuard};

/// The memory that one parsed JSON value takes, with the copies that handlers make.
const BYTES_PER_VALUE: usize = 160;
/// Smaller bodies are always accepted, so that large ones cannot block ordinary requests.
const FREE_BYTES: usize = 256 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(300);

/// The party that is charged for a body.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Payer {
    User(i32),
    /// The agents of a tenant.
    Tenant(String),
    Workers,
}

/// Memory budget for request bodies. One user can use at most half of it.
pub struct BodyBudget {
    total: usize,
    charged: Mutex<HashMap<Payer, usize>>,
}

/// A reservation in the budget, released when it is dropped.
pub(crate) struct Charge<'b> {
    budget: &'b BodyBudget,
    payer: Payer,
    bytes: usize,
}

impl Default for BodyBudget {
    /// Allows a quarter of the machine's memory.
    fn default() -> Self {
        Self::new(usize::try_from(conclave_runtime::process::machine_memory() / 4).unwrap_or(usize::MAX))
    }
}

fn too_large(message: String) -> Error {
    Error::bad_request(message).with_status(413)
}

impl BodyBudget {
    fn new(total: usize) -> Self {
        let charged = Mutex::default();
        Self { total, charged }
    }

    /// Reads a body of at most `limit` bytes. Keep the charge for as long as the parsed body.
    pub(crate) async fn read(&self, payer: Payer, body: Body, limit: usize) -> Result<(Bytes, Charge<'_>)> {
        let reading = async {
            let mut charge = Charge {
                budget: self,
                payer,
                bytes: 0,
            };
            let mut chunks = body.into_data_stream();
            let mut content = Vec::new();
            let mut cost = 0;
            while let Some(chunk) = chunks.next().await {
                let chunk =
                    chunk.map_err(|error| Error::bad_request(format!("failed to read the request body: {error}")))?;
                if content.len() + chunk.len() > limit {
                    return Err(too_large(format!("the request body is larger than {limit} bytes")));
                }
                let values = chunk.iter().filter(|byte| matches!(byte, b',' | b'[' | b':')).count();
                cost += 3 * chunk.len() + values * BYTES_PER_VALUE;
                if cost > FREE_BYTES {
                    charge.raise_to(cost)?;
                }
                content.extend_from_slice(&chunk);
            }
            Ok((content.into(), charge))
        };
        let timed_out = |_| Error::bad_request("timed out reading the request body");
        tokio::time::timeout(READ_TIMEOUT, reading).await.map_err(timed_out)?
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Payer, usize>> {
        self.charged.lock()
    }
}

impl Charge<'_> {
    fn raise_to(&mut self, bytes: usize) -> Result<()> {
        let total = self.budget.total;
        let additional = bytes - self.bytes;
        if bytes > total / 2 {
            return Err(too_large(format!(
                "the request body would need more than {} MB of memory",
                total >> 21
            )));
        }
        let mut charged = self.budget.lock();
        let payer_bytes = charged.get(&self.payer).copied().unwrap_or_default() + additional;
        if payer_bytes > total / 2 || charged.values().sum::<usize>() + additional > total {
            return Err(Error::overloaded("other large requests"));
        }
        charged.insert(self.payer.clone(), payer_bytes);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            let mut charged = self.budget.lock();
            charged
                .entry(self.payer.clone())
                .and_modify(|payer_bytes| *payer_bytes -= self.bytes);
            charged.retain(|_, payer_bytes| *payer_bytes > 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_bodies_share_the_budget_and_small_ones_always_pass() {
        let budget = BodyBudget::new(8 << 20);
        let read = async |user, text: String| {
            let read = budget.read(Payer::User(user), text.into(), 2 << 20).await;
            read.map_err(|error| error.status)
        };
        let large = || "a".repeat(1 << 20);
        assert_eq!(read(1, "a".repeat(3 << 20)).await.err(), Some(413));
        assert_eq!(read(1, "0,".repeat(50_000)).await.err(), Some(413));
        let first = read(1, large()).await.unwrap();
        assert_eq!(read(1, large()).await.err(), Some(503));
        let second = read(2, large()).await.unwrap();
        assert_eq!(read(3, large()).await.err(), Some(503));
        assert_eq!(read(1, "{}".into()).await.unwrap().0, "{}");
        drop((first, second));
        assert!(budget.lock().is_empty());
    }
}
