//! Finds secret values in text. This module does no I/O.
//!
//! An automaton for whole values would take hundreds of times their size. This one knows only the first bytes of each
//! pattern, and a binary search compares the rest.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use conclave_blueprint::Text;
use conclave_blueprint::functions::{MASK, secret_parts};
use conclave_operations::CUT_MARKER;
use conclave_store::{SecretOrigin, SecretRow};
use conclave_types::execution_token;

/// Masking shorter values would make a log unreadable, and would protect nothing.
pub(super) const MIN_PATTERN_BYTES: usize = 4;
/// A longer value is matched in pieces, which bounds the work at each position of the text.
const MAX_PATTERN_BYTES: usize = 128;
/// An error quotes the ends of two streams. Each cut costs a pass over all patterns.
const MAX_CUTS: usize = 4;
const MAX_PATTERNS: usize = 500_000;
/// The maximum total size of the values.
pub(super) const MAX_VALUE_BYTES: i64 = 32 << 20;
const TOO_LARGE: &str = "******** (the deployment's secrets exceed the limit of 32 MiB or 500000 parts)";
const DELETED: &str = "******** (the deployment was deleted)";

/// The plain text of a secret.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct SecretValue {
    pub text: Text,
    pub origin: SecretOrigin,
}

impl SecretValue {
    pub fn of(secret: &SecretRow, text: &str) -> Self {
        let origin = SecretOrigin {
            owner: secret.owner_if_protected().cloned(),
            secret: Some((secret.tenant.clone(), secret.key.clone())),
        };
        Self {
            text: text.into(),
            origin,
        }
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pattern {
    bytes: Box<[u8]>,
    /// The index of the secret.
    secret: usize,
}

#[derive(Default)]
pub(super) struct Matcher {
    secrets: Vec<SecretValue>,
    /// The distinct patterns, sorted.
    patterns: Vec<Pattern>,
    prefixes: Option<AhoCorasick>,
    /// Replaces every text, if the values are not known.
    pub(super) notice: Option<&'static str>,
    /// Whether values are missing, because a snapshot has brought them from a cluster with other keys.
    pub(super) has_unreadable_values: bool,
}

impl Matcher {
    pub(super) fn new(mut secrets: Vec<SecretValue>) -> Self {
        // A pattern that several secrets share belongs to the first, which should be the best protected.
        secrets.sort_by_key(|secret| (secret.origin.owner.is_none(), secret.origin.secret.is_none()));
        let mut patterns = Vec::new();
        for (index, secret) in secrets.iter().enumerate() {
            let parts = secret_parts(std::slice::from_ref(&secret.text));
            for part in parts.iter().filter(|part| part.len() >= MIN_PATTERN_BYTES) {
                let length = part.len().min(MAX_PATTERN_BYTES);
                let last_piece = &part.as_bytes()[part.len() - length..];
                let earlier_pieces = part.as_bytes()[..part.len() - 1].chunks_exact(length);
                for piece in earlier_pieces.chain([last_piece]) {
                    patterns.push(Pattern {
                        bytes: piece.into(),
                        secret: index,
                    });
                }
            }
            if patterns.len() > MAX_PATTERNS {
                return Self::too_large();
            }
        }
        patterns.sort_unstable();
        patterns.dedup_by(|later, earlier| later.bytes == earlier.bytes);
        let mut prefixes = Vec::from_iter(patterns.iter().map(|pattern| &pattern.bytes[..MIN_PATTERN_BYTES]));
        prefixes.dedup();
        let built = AhoCorasick::builder()
            .kind(Some(AhoCorasickKind::ContiguousNFA))
            .dense_depth(1)
            .build(prefixes);
        // The only possible error is an automaton with too many states.
        let Ok(prefixes) = built else { return Self::too_large() };
        Self {
            secrets,
            patterns,
            prefixes: Some(prefixes),
            ..Self::default()
        }
    }

    pub(super) fn too_large() -> Self {
        Self {
            notice: Some(TOO_LARGE),
            ..Self::default()
        }
    }

    /// Returns the matcher for a deployment that was deleted after its output was read.
    pub(super) fn deleted() -> Self {
        Self {
            notice: Some(DELETED),
            ..Self::default()
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        const OVERHEAD: usize = 64;
        let secrets: usize = self.secrets.iter().map(|secret| secret.text.len() + 4 * OVERHEAD).sum();
        let patterns: usize = self.patterns.iter().map(|pattern| pattern.bytes.len() + OVERHEAD).sum();
        let prefixes = self.prefixes.as_ref().map_or(0, AhoCorasick::memory_usage);
        16 * OVERHEAD + secrets + patterns + prefixes
    }

    /// Returns false if [`replace_all`] would find nothing of this matcher in any part of the text.
    pub(super) fn may_match(&self, text: &str) -> bool {
        self.notice.is_some() || text.contains(CUT_MARKER) || self.matches(text).next().is_some()
    }

    pub(super) fn values(&self) -> HashSet<&SecretValue> {
        self.secrets.iter().collect()
    }

    /// Returns the bytes of each match.
    pub(super) fn parts_in<'m>(&'m self, text: &str) -> impl Iterator<Item = &'m [u8]> {
        self.matches(text).map(|(_, pattern)| &*pattern.bytes)
    }

    /// Returns the index and the value of the secret of each match.
    pub(super) fn secrets_in<'m>(&'m self, text: &str) -> impl Iterator<Item = (usize, &'m SecretValue)> {
        self.matches(text)
            .map(|(_, pattern)| (pattern.secret, &self.secrets[pattern.secret]))
    }

    /// Returns each position at which a pattern starts, in order, with the longest such pattern.
    fn matches<'m>(&'m self, text: &str) -> impl Iterator<Item = (usize, &'m Pattern)> {
        let candidates = self
            .prefixes
            .iter()
            .flat_map(move |prefixes| prefixes.find_overlapping_iter(text));
        candidates.filter_map(move |candidate| {
            let pattern = self.longest_prefix_of(&text.as_bytes()[candidate.start()..])?;
            Some((candidate.start(), pattern))
        })
    }

    /// Returns the length of the longest start of a pattern with which the text ends.
    fn partial_match_at_end(&self, text: &[u8]) -> usize {
        let starts_a_pattern = |length: &usize| {
            let end = &text[text.len() - length..];
            let next = self.patterns.partition_point(|pattern| *pattern.bytes < *end);
            self.patterns
                .get(next)
                .is_some_and(|pattern| pattern.bytes.starts_with(end))
        };
        (1..=text.len().min(MAX_PATTERN_BYTES))
            .rfind(starts_a_pattern)
            .unwrap_or(0)
    }

    /// Returns the length of the longest end of a pattern with which the text starts.
    fn partial_match_at_start(&self, text: &[u8]) -> usize {
        let overlap = |pattern: &Pattern| {
            let ends = (1..pattern.bytes.len()).map(|start| &pattern.bytes[start..]);
            ends.into_iter()
                .find(|end| text.starts_with(end))
                .map_or(0, <[u8]>::len)
        };
        self.patterns.iter().map(overlap).max().unwrap_or(0)
    }

    /// Returns the parts of secrets next to the places where the manager has cut a long output.
    fn matches_at_cuts(&self, text: &str) -> Vec<Range<usize>> {
        let mut ranges = Vec::new();
        if let Some(before) = text.strip_suffix(CUT_MARKER) {
            let start = before.len() - self.partial_match_at_end(before.as_bytes());
            ranges.push(text.floor_char_boundary(start)..before.len());
        }
        for (position, _) in text.match_indices(CUT_MARKER).take(MAX_CUTS) {
            let start = position + CUT_MARKER.len();
            let end = start + self.partial_match_at_start(&text.as_bytes()[start..]);
            ranges.push(start..text.ceil_char_boundary(end));
        }
        ranges.retain(|range| !range.is_empty());
        ranges
    }

    fn longest_prefix_of(&self, mut text: &[u8]) -> Option<&Pattern> {
        loop {
            let after = self.patterns.partition_point(|pattern| *pattern.bytes <= *text);
            let nearest = &self.patterns[after.checked_sub(1)?];
            if text.starts_with(&nearest.bytes) {
                return Some(nearest);
            }
            // A shorter match sorts before the nearest pattern, and so is a prefix of that pattern too.
            let common = text
                .iter()
                .zip(&nearest.bytes)
                .take_while(|(left, right)| left == right);
            text = &text[..common.count()];
        }
    }
}

/// Replaces each run of adjacent or overlapping matches with one mask. The tokens of executions always match.
pub(super) fn replace_all(matchers: &[Arc<Matcher>], text: &mut String) {
    let mut ranges = Vec::from_iter(execution_token::find_all(text));
    for matcher in matchers {
        if let Some(notice) = matcher.notice {
            return notice.clone_into(text);
        }
        ranges.extend(matcher.matches_at_cuts(text));
        for (start, pattern) in matcher.matches(text) {
            // A piece of a long value can begin or end within a character.
            let end = text.ceil_char_boundary(start + pattern.bytes.len());
            push_merged(&mut ranges, text.floor_char_boundary(start)..end);
        }
    }
    if ranges.is_empty() {
        return;
    }
    ranges.sort_by_key(|range| range.start);
    let mut merged = Vec::new();
    for range in ranges {
        push_merged(&mut merged, range);
    }
    let mut masked = String::new();
    let mut copied = 0;
    for range in merged {
        masked.push_str(&text[copied..range.start]);
        masked.push_str(MASK);
        copied = range.end;
    }
    masked.push_str(&text[copied..]);
    *text = masked;
}

fn push_merged(ranges: &mut Vec<Range<usize>>, next: Range<usize>) {
    match ranges.last_mut() {
        Some(last) if (last.start..=last.end).contains(&next.start) => last.end = last.end.max(next.end),
        _ => ranges.push(next),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::mask_of;

    #[test]
    fn both_parts_of_a_secret_are_masked_wherever_its_line_is_cut() {
        let secret = "correct horse";
        let mask = mask_of(&[secret]);
        for cut in 1..secret.len() {
            let (start, end) = secret.split_at(cut);
            assert_eq!(*mask.text(format!("<{start}[...]")), "<********[...]");
            assert_eq!(*mask.text(format!("[...]{end}>")), "[...]********>");
        }
        assert_eq!(*mask.text("[...]>plain<[...]".into()), "[...]>plain<[...]");
    }

    #[test]
    fn base64_is_masked_wherever_its_lines_end() {
        use base64::Engine;
        let secret = "correct-horse-battery-staple-and-a-few-more-words-that-need-two-lines";
        let mask = mask_of(&[secret]);
        for prefix in 0..60 {
            let encoded = base64::engine::general_purpose::STANDARD.encode("u".repeat(prefix) + secret);
            let lines = encoded
                .as_bytes()
                .chunks(76)
                .map(|line| String::from_utf8_lossy(line).into_owned());
            let shown: String = lines.map(|line| mask.text(line).replace('*', "")).collect();
            // A group of four characters can be left at each end of the secret, and alone on a line.
            assert!(shown.len() <= prefix * 4 / 3 + 16, "{prefix}: {shown}");
        }
    }

    #[test]
    fn a_matcher_takes_a_few_times_the_size_of_its_values() {
        let value: String = (0..100_000_u64).map(|number| format!("{:x}", number.pow(3))).collect();
        let mask = mask_of(&[&value]);
        assert!(mask.matchers[0].memory_bytes() < 4 * value.len());
        assert_eq!(*mask.text(format!("<{value}>")), "<********>");
    }
}
