//! The form of the tokens of executions and the passwords of agents. Masks recognize them by their prefix.

use std::ops::Range;

/// Together with the random part, a token has the 36 characters that every release accepts.
pub const PREFIX: &str = "Xtk_";
pub const RANDOM_LENGTH: usize = 32;
/// A token that was cut to fewer random characters than this is of no use to a reader.
const MIN_RANDOM_LENGTH: usize = 16;

/// Returns the positions of the tokens in a text.
pub fn find_all(text: &str) -> impl Iterator<Item = Range<usize>> {
    text.match_indices(PREFIX).filter_map(|(start, _)| {
        let random_start = start + PREFIX.len();
        let following = text[random_start..].bytes().take(RANDOM_LENGTH);
        let length = following.take_while(u8::is_ascii_alphanumeric).count();
        (length >= MIN_RANDOM_LENGTH).then_some(start..random_start + length)
    })
}

/// Returns the position of a token that may continue beyond the end of these bytes.
pub fn unfinished_at_end(bytes: &[u8]) -> Option<usize> {
    let prefix = PREFIX.as_bytes();
    let earliest = bytes.len().saturating_sub(PREFIX.len() + RANDOM_LENGTH - 1);
    (earliest..bytes.len()).find(|start| bytes[*start..].starts_with(prefix) || prefix.starts_with(&bytes[*start..]))
}
