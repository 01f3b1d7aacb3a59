//! A pool of slots in which one tenant can take only its share.

use std::sync::Arc;

use conclave_runtime::KeyedSemaphore;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Limits concurrent work in total and for each tenant.
pub struct TenantPool {
    total: Arc<Semaphore>,
    shares: KeyedSemaphore<String>,
}

/// A slot, which is returned when this is dropped.
pub struct TenantPermit {
    _of_share: OwnedSemaphorePermit,
    _of_total: OwnedSemaphorePermit,
}

impl TenantPool {
    #[must_use]
    pub fn new(total: usize, share: usize) -> Self {
        Self {
            total: Arc::new(Semaphore::new(total)),
            shares: KeyedSemaphore::new(share),
        }
    }

    /// Waits for a slot. Work that exceeds its tenant's share does not queue ahead of other tenants' work.
    ///
    /// # Errors
    /// Never fails, because the semaphores are not closed.
    pub async fn acquire(&self, tenant: &str) -> Result<TenantPermit, AcquireError> {
        Ok(TenantPermit {
            _of_share: self.shares.acquire(tenant.to_owned()).await?,
            _of_total: Arc::clone(&self.total).acquire_owned().await?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn a_tenant_that_exceeds_its_share_waits_alone() {
        let pool = TenantPool::new(2, 1);
        let first = pool.acquire("busy").await.unwrap();
        let mut second = pin!(pool.acquire("busy"));
        assert!(
            second
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
        let _other = pool.acquire("other").await.unwrap();
        drop(first);
        second.await.unwrap();
    }
}
