//! Masks the secrets that an execution has read in its log lines and errors, on whichever manager they arrive.

use aho_corasick::{AhoCorasick, MatchKind};
use conclave_blueprint::Text;
use conclave_blueprint::functions::{MASK, secret_parts};
use conclave_model::{TenantName, Username};
use conclave_operations::OperationError;
use conclave_secrets::{SecretError, Secrets};
use conclave_store::{EncryptedValueKind, EncryptedValueLocation, LogContext, Store, StoreError};
use conclave_types::ExecutionId;
use serde_json::Value;

/// Masking shorter values would make a log unreadable, and would protect nothing.
const MIN_SECRET_LENGTH: usize = 4;

/// Matcher for the secrets that one execution has read.
pub(crate) struct SecretMask(AhoCorasick);

fn associated_data(execution: ExecutionId) -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind: EncryptedValueKind::Value,
        // No tenant has this name.
        tenant: TenantName::default(),
        name: execution.to_string(),
    }
}

pub(crate) fn used_secret_location() -> EncryptedValueLocation {
    EncryptedValueLocation {
        kind: EncryptedValueKind::Value,
        tenant: TenantName::default(),
        name: "used by a deployment".into(),
    }
}

pub(crate) fn store_error(error: SecretError) -> StoreError {
    match error {
        SecretError::Store(error) => error,
        SecretError::Unavailable(reason) => StoreError::Unavailable(reason),
        other => StoreError::Internal(other.to_string()),
    }
}

/// Records that an execution is about to read a secret's value, so that its log masks the value. The runtime
/// properties mask a value with an `owner` for other users.
///
/// # Errors
/// Fails if the database or the encryption keys are unavailable.
pub async fn mask_in_log(
    store: &Store,
    secrets: &Secrets,
    execution: ExecutionId,
    value: &str,
    owner: Option<&Username>,
) -> Result<(), StoreError> {
    if let Some(owner) = owner {
        let location = used_secret_location();
        let encrypted = secrets.encrypt(&location, value).await.map_err(store_error)?;
        store
            .used_secret_add(execution, owner, &secrets.digest(&location, value), &encrypted)
            .await?;
    }
    let associated_data = associated_data(execution);
    let encrypted = secrets.encrypt(&associated_data, value).await.map_err(store_error)?;
    store
        .execution_secret_add(execution, &secrets.digest(&associated_data, value), &encrypted)
        .await
}

/// Returns an execution's error message with its secrets masked.
pub(crate) async fn masked(
    store: &Store,
    secrets: &Secrets,
    execution: ExecutionId,
    message: Option<&str>,
) -> Result<Option<String>, StoreError> {
    let mut message = message.map(str::to_owned);
    if let Some(message) = &mut message
        && let Some(mask) = SecretMask::load(store, secrets, execution).await?
    {
        mask.apply(message);
    }
    Ok(message)
}

impl SecretMask {
    /// Returns `None` if the execution has read no secret.
    pub(crate) async fn load(
        store: &Store,
        secrets: &Secrets,
        execution: ExecutionId,
    ) -> Result<Option<Self>, StoreError> {
        match store.log_contexts(&[execution]).await?.first() {
            Some(context) => Self::decrypt(secrets, context).await,
            None => Ok(None),
        }
    }

    pub(crate) async fn decrypt(secrets: &Secrets, context: &LogContext) -> Result<Option<Self>, StoreError> {
        let associated_data = associated_data(context.execution);
        let mut values = Vec::new();
        for encrypted in &context.encrypted_secrets {
            values.push(Text::from(
                secrets
                    .decrypt(&associated_data, encrypted)
                    .await
                    .map_err(store_error)?,
            ));
        }
        if values.is_empty() {
            return Ok(None);
        }
        let built = conclave_runtime::compute(move || Self::new(&values)).await;
        built
            .map_err(|error| StoreError::Internal(error.to_string()))?
            .map(Some)
    }

    pub(crate) fn new(values: &[Text]) -> Result<Self, StoreError> {
        let parts = secret_parts(values)
            .into_iter()
            .filter(|part| part.len() >= MIN_SECRET_LENGTH);
        let automaton = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(parts);
        automaton
            .map(Self)
            .map_err(|error| StoreError::Internal(error.to_string()))
    }

    pub(crate) fn apply(&self, text: &mut String) {
        let mut masked = String::with_capacity(text.len());
        self.0.replace_all_with(text, &mut masked, |_, _, masked| {
            masked.push_str(MASK);
            true
        });
        *text = masked;
    }

    pub(crate) fn apply_to_json(&self, value: &mut Value) {
        match value {
            Value::String(text) => self.apply(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.apply_to_json(item)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.apply_to_json(field)),
            _ => {}
        }
    }

    pub(crate) fn apply_to_error(&self, error: &mut OperationError) {
        let causes = error
            .causes
            .iter_mut()
            .flat_map(|cause| [&mut cause.message, &mut cause.traceback]);
        causes
            .chain([&mut error.message])
            .chain(&mut error.traceback)
            .for_each(|text| self.apply(text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_their_lines_and_their_fields_are_masked_unless_they_are_short() {
        let values = [
            "sesame",
            "sesame street",
            "first line\nsecond line",
            r#"{"key": "inner", "n": 1}"#,
            "on",
        ];
        let mask = SecretMask::new(&values.map(Text::from)).unwrap();
        let mut text = "on sesame street, second line, inner 1, sesames".to_owned();
        mask.apply(&mut text);
        assert_eq!(text, "on ********, ********, ******** 1, ********s");
    }
}
