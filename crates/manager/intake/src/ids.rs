//! The ids that users choose (docs/reference/rest-api.md#names-and-times).

use crate::error::IntakeError;

/// Refuses what can't be an id. `what` is the name that the user knows it by.
///
/// # Errors
/// [`IntakeError::Malformed`].
pub fn check_id(what: &str, id: &str) -> Result<(), IntakeError> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c);
    if (1..=256).contains(&id.len()) && id.chars().all(fits) && id.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return Ok(());
    }
    Err(IntakeError::Malformed(format!(
        "The `{what}` argument contains illegal characters. In place of {id:?}, use 1 to 256 letters, digits, `-`, `.`, `_` and `~`, \
         with a letter or digit first"
    )))
}

/// The same for ids that begin with a letter.
///
/// # Errors
/// [`IntakeError::Malformed`].
pub fn check_lettered_id(what: &str, id: &str) -> Result<(), IntakeError> {
    check_id(what, id)?;
    if id.starts_with(|c: char| c.is_ascii_alphabetic()) {
        return Ok(());
    }
    Err(IntakeError::Malformed(format!(
        "{what} {id}: it must begin with a letter"
    )))
}
