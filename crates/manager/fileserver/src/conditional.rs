//! Evaluates conditional and range requests (RFC 9110, sections 13 and 14). Performs no I/O.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use http::{HeaderMap, HeaderName, header};

/// Metadata of the current version of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileVersion {
    /// Strong entity tag, including its quotes.
    pub(crate) etag: String,
    /// Modification time, truncated to seconds as in HTTP dates.
    pub(crate) modified: SystemTime,
    /// Size in bytes.
    pub(crate) size: u64,
}

/// The response to send for a conditional or range request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConditionalOutcome {
    /// 200 with the complete file.
    Full,
    /// 206 with this byte range, which is never empty.
    Partial(Range<u64>),
    /// 304: the client's cached copy is current.
    NotModified,
    /// 412: the client requires a different version.
    PreconditionFailed,
    /// 416: the range is outside the file.
    RangeNotSatisfiable,
}

/// Evaluates the headers of a GET or HEAD request, in the order given by RFC 9110, section 13.2.2.
pub(crate) fn evaluate_conditions(headers: &HeaderMap, version: &FileVersion) -> ConditionalOutcome {
    if let Some(requested) = etag_list(headers, &header::IF_MATCH) {
        if !requested.iter().any(|etag| etag == "*" || *etag == version.etag) {
            return ConditionalOutcome::PreconditionFailed;
        }
    } else if let Some(since) = date(headers, &header::IF_UNMODIFIED_SINCE)
        && version.modified > since
    {
        return ConditionalOutcome::PreconditionFailed;
    }
    if let Some(cached_tags) = etag_list(headers, &header::IF_NONE_MATCH) {
        // `If-None-Match` uses weak comparison, so a weak tag for the same content also matches.
        let is_match = |etag: &String| etag == "*" || etag.strip_prefix("W/").unwrap_or(etag) == version.etag;
        if cached_tags.iter().any(is_match) {
            return ConditionalOutcome::NotModified;
        }
    } else if let Some(since) = date(headers, &header::IF_MODIFIED_SINCE)
        && version.modified <= since
    {
        return ConditionalOutcome::NotModified;
    }
    match header_str(headers, &header::RANGE) {
        Some(requested) if if_range_matches(headers, version) => parse_range(requested, version.size),
        _ => ConditionalOutcome::Full,
    }
}

/// Evaluates `If-Range`. A client that holds a different version must get the complete file, or it would combine ranges
/// from two versions.
fn if_range_matches(headers: &HeaderMap, version: &FileVersion) -> bool {
    match header_str(headers, &header::IF_RANGE) {
        None => true,
        Some(etag) if etag.starts_with('"') => etag == version.etag,
        Some(weak) if weak.starts_with("W/") => false,
        Some(date) => httpdate::parse_http_date(date).is_ok_and(|date| date == version.modified),
    }
}

/// Parses a single byte range. An invalid header or multiple ranges are ignored, as section 14.2 allows.
fn parse_range(requested: &str, size: u64) -> ConditionalOutcome {
    let Some((unit, set)) = requested.split_once('=') else {
        return ConditionalOutcome::Full;
    };
    let Some((first, last)) = set.trim().split_once('-') else {
        return ConditionalOutcome::Full;
    };
    if !unit.trim().eq_ignore_ascii_case("bytes") {
        return ConditionalOutcome::Full;
    }
    let number = |digits: &str| {
        let is_numeric = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        // A number that overflows `u64` is beyond the end of any file.
        is_numeric.then(|| digits.parse::<u64>().unwrap_or(u64::MAX))
    };
    let part = match (first.trim(), last.trim()) {
        ("", suffix) => number(suffix).map(|suffix| size.saturating_sub(suffix)..size),
        (first, "") => number(first).map(|first| first..size),
        (first, last) => match (number(first), number(last)) {
            (Some(first), Some(last)) if first <= last => Some(first..last.saturating_add(1).min(size)),
            _ => None,
        },
    };
    match part {
        None => ConditionalOutcome::Full,
        Some(part) if part.start < part.end => ConditionalOutcome::Partial(part),
        Some(_) => ConditionalOutcome::RangeNotSatisfiable,
    }
}

fn header_str<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

fn date(headers: &HeaderMap, name: &HeaderName) -> Option<SystemTime> {
    header_str(headers, name).and_then(|date| httpdate::parse_http_date(date).ok())
}

/// Returns the entity tags from all headers with this name, or `None` if there is no such header.
fn etag_list(headers: &HeaderMap, name: &HeaderName) -> Option<Vec<String>> {
    let values: Vec<_> = headers
        .get_all(name)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .collect();
    let tags = || values.iter().flat_map(|value| value.split(','));
    // This server's tags contain no commas. Splitting another server's tag at a comma only yields two tags that do not
    // match.
    (!values.is_empty()).then(|| tags().map(|etag| etag.trim().to_owned()).collect())
}

/// Converts Unix seconds to a time for an HTTP date. Times before 1970 are clamped to the epoch.
pub(crate) fn http_time(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use proptest::prelude::*;

    use super::*;

    fn version(size: u64) -> FileVersion {
        FileVersion {
            etag: "\"abc\"".into(),
            modified: http_time(1_000_000),
            size,
        }
    }

    fn evaluate(pairs: &[(HeaderName, &str)], size: u64) -> ConditionalOutcome {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(name, HeaderValue::from_str(value).unwrap());
        }
        evaluate_conditions(&headers, &version(size))
    }

    const LATER: &str = "Mon, 12 Jan 1970 13:46:41 GMT";
    const SAME: &str = "Mon, 12 Jan 1970 13:46:40 GMT";
    const EARLIER: &str = "Mon, 12 Jan 1970 13:46:39 GMT";

    #[test]
    fn range_headers_are_parsed() {
        let part = |requested: &str| evaluate(&[(header::RANGE, requested)], 10);
        assert_eq!(part("bytes=0-3"), ConditionalOutcome::Partial(0..4));
        assert_eq!(part("bytes=4-"), ConditionalOutcome::Partial(4..10));
        assert_eq!(part("bytes=-3"), ConditionalOutcome::Partial(7..10));
        assert_eq!(part("bytes=-30"), ConditionalOutcome::Partial(0..10));
        assert_eq!(
            part("bytes=9-99999999999999999999999"),
            ConditionalOutcome::Partial(9..10)
        );
        assert_eq!(part("bytes=10-"), ConditionalOutcome::RangeNotSatisfiable);
        assert_eq!(part("bytes=-0"), ConditionalOutcome::RangeNotSatisfiable);
        for none in [
            "bytes=3-2",
            "bytes=a-b",
            "bytes",
            "lines=0-1",
            "bytes=0-1,3-4",
            "bytes=+1-2",
            "bytes=-",
        ] {
            assert_eq!(part(none), ConditionalOutcome::Full, "{none}");
        }
        assert_eq!(
            evaluate(&[(header::RANGE, "bytes=0-")], 0),
            ConditionalOutcome::RangeNotSatisfiable
        );
    }

    #[test]
    fn cached_version_returns_not_modified() {
        let none = |etag: &str| evaluate(&[(header::IF_NONE_MATCH, etag)], 10);
        assert_eq!(none("\"abc\""), ConditionalOutcome::NotModified);
        assert_eq!(none("\"x\", W/\"abc\""), ConditionalOutcome::NotModified);
        assert_eq!(none("*"), ConditionalOutcome::NotModified);
        assert_eq!(none("\"x\""), ConditionalOutcome::Full);
        assert_eq!(
            evaluate(&[(header::IF_MODIFIED_SINCE, SAME)], 10),
            ConditionalOutcome::NotModified
        );
        assert_eq!(
            evaluate(&[(header::IF_MODIFIED_SINCE, EARLIER)], 10),
            ConditionalOutcome::Full
        );
        assert_eq!(
            evaluate(&[(header::IF_MODIFIED_SINCE, "yesterday")], 10),
            ConditionalOutcome::Full
        );
        // The entity tag takes precedence over the date.
        let both = [(header::IF_NONE_MATCH, "\"x\""), (header::IF_MODIFIED_SINCE, LATER)];
        assert_eq!(evaluate(&both, 10), ConditionalOutcome::Full);
    }

    #[test]
    fn version_mismatch_fails_the_precondition() {
        assert_eq!(
            evaluate(&[(header::IF_MATCH, "\"x\"")], 10),
            ConditionalOutcome::PreconditionFailed
        );
        assert_eq!(
            evaluate(&[(header::IF_MATCH, "W/\"abc\"")], 10),
            ConditionalOutcome::PreconditionFailed
        );
        assert_eq!(
            evaluate(&[(header::IF_MATCH, "\"x\""), (header::IF_MATCH, "\"abc\"")], 10),
            ConditionalOutcome::Full
        );
        assert_eq!(
            evaluate(&[(header::IF_UNMODIFIED_SINCE, EARLIER)], 10),
            ConditionalOutcome::PreconditionFailed
        );
        assert_eq!(
            evaluate(&[(header::IF_UNMODIFIED_SINCE, SAME)], 10),
            ConditionalOutcome::Full
        );
    }

    #[test]
    fn if_range_requires_the_same_version() {
        let if_range = |value: &str| evaluate(&[(header::RANGE, "bytes=2-"), (header::IF_RANGE, value)], 10);
        assert_eq!(if_range("\"abc\""), ConditionalOutcome::Partial(2..10));
        assert_eq!(if_range("\"x\""), ConditionalOutcome::Full);
        assert_eq!(if_range("W/\"abc\""), ConditionalOutcome::Full);
        assert_eq!(if_range(SAME), ConditionalOutcome::Partial(2..10));
        assert_eq!(if_range(LATER), ConditionalOutcome::Full);
    }

    proptest! {
        #[test]
        fn partial_range_is_within_the_file(requested in "[a-z]{0,5}=?[0-9]{0,25}-?[0-9,-]{0,25}", size in 0u64..100) {
            if let ConditionalOutcome::Partial(part) = evaluate(&[(header::RANGE, &requested)], size) {
                prop_assert!(part.start < part.end && part.end <= size);
            }
        }
    }
}
