//! Validation of user-chosen IDs (docs/reference/rest-api.md#names-and-times).

use crate::error::ResourceServiceError;

/// Validates an ID. `argument` is the name of the request argument, for the error message.
///
/// # Errors
/// [`ResourceServiceError::Malformed`] if the ID is invalid.
pub fn check_id(argument: &str, id: &str) -> Result<(), ResourceServiceError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c);
    if (1..=256).contains(&id.len())
        && id.chars().all(is_allowed)
        && id.starts_with(|c: char| c.is_ascii_alphanumeric())
    {
        return Ok(());
    }
    Err(ResourceServiceError::Malformed(format!(
        "The `{argument}` argument contains illegal characters. In place of {id:?}, use 1 to 256 letters, digits, `-`, `.`, `_` and `~`, \
         with a letter or digit first"
    )))
}

/// Validates an ID like [`check_id`], and also requires it to start with a letter.
///
/// # Errors
/// [`ResourceServiceError::Malformed`] if the ID is invalid.
pub fn check_id_starts_with_letter(argument: &str, id: &str) -> Result<(), ResourceServiceError> {
    check_id(argument, id)?;
    if id.starts_with(|c: char| c.is_ascii_alphabetic()) {
        return Ok(());
    }
    Err(ResourceServiceError::Malformed(format!(
        "{argument} {id}: it must begin with a letter"
    )))
}
