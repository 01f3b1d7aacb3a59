//! Finds the source position of the element at a dotted path.

use conclave_yaml::{Kind, Node, SourcePosition};

use super::Document;

/// Returns the position of the element, or of its closest existing ancestor.
///
/// Names may contain dots. If several names match the next part of the path, the longest is used.
pub(crate) fn locate(document: &Document, path: &str) -> SourcePosition {
    find(document, path).0
}

/// Returns the position of the value at the path. For a mapping, such as a function call, this is the position of its
/// first key. Falls back to [`locate`] if the value does not exist.
pub(crate) fn locate_value(document: &Document, path: &str) -> SourcePosition {
    let (position, value) = find(document, path);
    match value.map(|value| (&value.kind, value.position)) {
        Some((Kind::Map(entries), own)) => entries.first().map_or(own, |(key, _)| key.position),
        Some((_, own)) => own,
        None => position,
    }
}

/// Returns the position of the element, and its value if the complete path exists.
fn find<'d>(document: &'d Document, path: &str) -> (SourcePosition, Option<&'d Node>) {
    let (section, rest) = path.split_once('.').unwrap_or((path, ""));
    let Some(found) = document.section(section) else {
        return (document.position, None);
    };
    let Some(entries) = found.entries() else {
        return (found.key.position, None);
    };
    let Some((name, rest)) = split_longest_name(rest, |name| entries.contains_key(name)) else {
        return (found.key.position, None);
    };
    let entry = entries.get(name);
    entry.map_or((found.key.position, None), |entry| {
        find_in_node(&entry.value, rest, entry.key.position)
    })
}

fn find_in_node<'d>(node: &'d Node, path: &str, found: SourcePosition) -> (SourcePosition, Option<&'d Node>) {
    if path.is_empty() {
        return (found, Some(node));
    }
    match &node.kind {
        Kind::Map(entries) => {
            let step = entries
                .iter()
                .filter_map(|(key, value)| Some((key.position, value, remainder(path, key.as_str()?)?)))
                .min_by_key(|(.., rest)| rest.len());
            step.map_or((found, None), |(position, value, rest)| {
                find_in_node(value, rest, position)
            })
        }
        Kind::Seq(items) => {
            let (index, rest) = match path.strip_prefix('[') {
                Some(path) => path.split_once(']').unwrap_or((path, "")),
                None => path.split_once('.').unwrap_or((path, "")),
            };
            match index.parse().ok().and_then(|index: usize| items.get(index)) {
                Some(item) => find_in_node(item, rest.strip_prefix('.').unwrap_or(rest), item.position),
                None => (found, None),
            }
        }
        _ => (found, None),
    }
}

/// Strips a name from the start of a path and returns the rest.
fn remainder<'p>(path: &'p str, name: &str) -> Option<&'p str> {
    let rest = path.strip_prefix(name)?;
    match rest.as_bytes().first() {
        None | Some(b'[') => Some(rest),
        Some(b'.') => Some(&rest[1..]),
        Some(_) => None,
    }
}

/// Splits off the longest known name at the start of a path. Prefixes of the path are looked up instead of comparing
/// every name, because there may be very many names.
fn split_longest_name(path: &str, is_known: impl Fn(&str) -> bool) -> Option<(&str, &str)> {
    let ends = path
        .bytes()
        .enumerate()
        .filter(|(_, byte)| matches!(byte, b'.' | b'['))
        .map(|(offset, _)| offset)
        .chain([path.len()]);
    let end = ends.filter(|end| is_known(&path[..*end])).max()?;
    let rest = &path[end..];
    Some((&path[..end], rest.strip_prefix('.').unwrap_or(rest)))
}
