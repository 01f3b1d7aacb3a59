//! Turns the objects that a handler has read into a response. It is the only place that applies the masks of
//! deployments, and every response with a deployment's objects passes through it.

use axum::response::Response;
use conclave_runtime::compute;
use conclave_services::{Error, ObjectMask, Result, Session};
use conclave_store::{JsonText, StoreError, request_transaction, retry_on_unavailable};

use crate::reply::{Include, json_response};

/// Objects up to this size are joined within milliseconds, so that happens on the request's thread.
const INLINE_BYTES_MAX: usize = 512 << 10;

/// One object, or a page of them, before the mask and `_include` apply.
pub(crate) struct ResponseObjects {
    pub(crate) objects: Vec<JsonText>,
    pub(crate) include: Include,
    pub(crate) mask: Option<&'static ObjectMask>,
    /// For a page, the JSON object with its fields other than `items`.
    pub(crate) envelope: Option<String>,
}

impl ResponseObjects {
    /// `has_written` is true if the request may have changed something.
    pub(crate) async fn respond(mut self, session: Option<&Session>, has_written: bool) -> Result<Response> {
        if let Some(mask) = self.mask.filter(|mask| self.include.selects_masked_field(mask)) {
            let session = session.ok_or_else(|| Error::internal("a deployment's objects have no reader"))?;
            if session.needs_masks() && has_written && !request_transaction::is_active() {
                self.objects = mask_after_commit(session, mask, &self.objects).await?;
            } else if session.needs_masks() {
                session.mask_objects(mask, &mut self.objects).await?;
            }
        }
        let bytes: usize = self.objects.iter().map(|JsonText(text)| text.len() + 1).sum();
        let text = match bytes > INLINE_BYTES_MAX {
            true => compute(move || self.join(bytes)).await??,
            false => self.join(bytes)?,
        };
        Ok(json_response(text))
    }

    /// Returns the body. Each object is freed once it is copied.
    fn join(mut self, bytes: usize) -> Result<String> {
        const START: &str = r#"{"items":["#;
        let Some(envelope) = &self.envelope else {
            let object = self
                .objects
                .pop()
                .ok_or_else(|| Error::internal("the object is missing"))?;
            return self.include.select(object.0);
        };
        let mut text = String::with_capacity(START.len() + bytes + envelope.len() + 1);
        text.push_str(START);
        for (position, JsonText(object)) in self.objects.into_iter().enumerate() {
            if position > 0 {
                text.push(',');
            }
            text.push_str(&self.include.select(object)?);
        }
        text.push_str("],");
        text.push_str(envelope.strip_prefix('{').unwrap_or(envelope));
        Ok(text)
    }
}

/// Waits for the database during a failover, because a 503 would make the client repeat its committed write.
async fn mask_after_commit(session: &Session, mask: &ObjectMask, objects: &[JsonText]) -> Result<Vec<JsonText>> {
    let masking = retry_on_unavailable(|| async {
        let mut masked = objects.to_vec();
        session.mask_objects(mask, &mut masked).await.map(|()| masked)
    });
    let masked = tokio::time::timeout(session.store.timeout(), masking).await;
    Ok(masked.unwrap_or(Err(StoreError::UnknownOutcome))?)
}
