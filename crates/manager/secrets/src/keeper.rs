//! Replacing the key: a new one is agreed on, and every text is sealed anew with it.
//!
//! The leader does it, and goes on where another was stopped. Nothing is lost at any point: old keys stay in the ring, and a text is
//! replaced only if it is still what was opened. For the same reasons it needs no epoch: a deposed leader that goes on does no harm.

use conclave_store::{SealedKind, SealedPlace};
use serde::Serialize;
use serde_json::Value;
use uuid::Uuid;

use crate::secrets::cannot_seal;
use crate::{SecretError, Secrets};

/// The cluster setting that orders a new key: any new UUID.
pub const ROTATION_SETTING: &str = "secrets.rotation";
const BATCH: i64 = 200;

/// How far the leader has come.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Rotation {
    /// How many keys there have been, one after the other; 0 while nothing was ever sealed.
    pub generation: u64,
    /// The last order that was carried out.
    pub order: Option<Uuid>,
    /// How many texts were sealed anew for it, by this node.
    pub sealed_anew: u64,
    /// How many texts no key opens.
    pub unreadable: u64,
}

impl Secrets {
    /// Makes the key that was ordered, and seals with the latest key whatever another one seals.
    ///
    /// # Errors
    /// When it was not finished: what was done is done, and the next call goes on.
    pub async fn settle(&self) -> Result<(), SecretError> {
        let mut settings = self.agreement.latest().await?;
        let order = settings.get(ROTATION_SETTING).and_then(Value::as_str);
        let order: Option<Uuid> = order.and_then(|order| order.parse().ok());
        let mut ring = self.ring(&settings)?;
        if let Some(order) = order.filter(|order| !ring.has_obeyed(*order)) {
            let (name, value) = ring.next(Some(order), &self.cluster_key).map_err(cannot_seal)?;
            self.agreement.put(name, value).await?;
            settings = self.agreement.latest().await?;
            ring = self.ring(&settings)?;
            tracing::info!(generation = ring.generation(), "created a new secrets encryption key");
        }
        let mut done = Rotation {
            generation: ring.generation(),
            order,
            ..Rotation::default()
        };
        if let Some(current) = ring.current() {
            for kind in SealedKind::ALL {
                self.seal_anew(kind, current, &mut done).await?;
            }
        }
        self.progress.send_if_modified(|seen| {
            if seen.order == done.order {
                done.sealed_anew += seen.sealed_anew;
            }
            *seen != done && {
                *seen = done;
                true
            }
        });
        Ok(())
    }

    async fn seal_anew(&self, kind: SealedKind, current: Uuid, done: &mut Rotation) -> Result<(), SecretError> {
        let mut last: Option<SealedPlace> = None;
        loop {
            let batch = self.store.sealed_by_others(kind, current, last.as_ref(), BATCH).await?;
            for (place, sealed) in &batch {
                match self.open(place, sealed).await {
                    Ok(text) => {
                        let anew = self.seal(place, &text).await?;
                        done.sealed_anew += u64::from(self.store.sealed_replace(place, sealed, &anew).await?);
                    }
                    Err(SecretError::Unreadable(what)) => {
                        tracing::warn!("no key of this cluster can decrypt {what}; leaving it unchanged");
                        done.unreadable += 1;
                    }
                    Err(other) => return Err(other),
                }
            }
            match batch.into_iter().next_back() {
                Some((place, _)) => last = Some(place),
                None => return Ok(()),
            }
        }
    }
}
