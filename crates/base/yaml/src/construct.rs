//! Constructs values from scalars and collections: tags, merge keys and duplicate keys.
//!
//! Cloudify's parser only constructs values after it has composed the entire document. Errors found here are therefore
//! deferred until then.

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::BuildHasherDefault;

use crate::compose::Interner;
use crate::{Kind, Node, SharedStr, SourcePosition, Stage, YamlError, binary, scalar};

/// The kinds of collection that a tag can specify.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum CollectionKind {
    Seq,
    Map,
}

/// Constructs values and records the first error.
#[derive(Default)]
pub(crate) struct Constructor<'t> {
    interner: Interner<'t>,
    first_error: Option<YamlError>,
    /// `None` unless the caller requested duplicate keys.
    duplicates: Option<Vec<DuplicateKey>>,
    /// `None` unless the caller requested respelled scalars.
    respelled: Option<RespelledScalars>,
    /// Whether anything is an error that JSON would not show as it was written.
    is_exact: bool,
}

/// A key that occurs more than once in a mapping. The last value wins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuplicateKey {
    /// The key as a string.
    pub key: String,
    /// Position of the first occurrence.
    pub first: SourcePosition,
    /// Position of the duplicate.
    pub duplicate: SourcePosition,
}

/// The source text of each plain scalar whose value JSON spells differently, such as `1.10`, `010` or `no`.
pub type RespelledScalars = HashMap<SourcePosition, String>;

/// Maximum size of a mapping that is checked for duplicate keys by linear search.
const MAX_LINEAR_SEARCH_KEYS: usize = 12;

const CORE_PREFIX: &str = "tag:yaml.org,2002:";

impl<'t> Constructor<'t> {
    pub(crate) fn track_duplicate_keys(&mut self) {
        self.duplicates = Some(Vec::new());
    }

    pub(crate) fn require_exact_values(&mut self) {
        self.is_exact = true;
    }

    pub(crate) fn track_respelled_scalars(&mut self) {
        self.respelled = Some(RespelledScalars::new());
    }

    pub(crate) fn respelled_scalars(self) -> RespelledScalars {
        self.respelled.unwrap_or_default()
    }

    /// Rejects or records a plain scalar such as `010` or `no`. Only the case of `true` and `false` and the form of
    /// null are free.
    fn check_spelling(&mut self, text: &str, kind: &Kind, position: SourcePosition) {
        let stored = Node::new(kind.clone(), position).to_json();
        if stored.is_null() || stored.to_string().eq_ignore_ascii_case(text) {
            return;
        }
        if self.is_exact {
            let message =
                format!("{text} would be stored as {stored}. Enter it in that way, or put it in double quotes");
            self.fail(message, position);
        }
        // All scalars beyond the last column share one position, which therefore identifies none of them.
        if let Some(respelled) = &mut self.respelled
            && position.column < u16::MAX
        {
            respelled.insert(position, text.to_owned());
        }
    }

    /// Rejects the keys that are not text, other than integers, because JSON would give them another spelling.
    fn reject_respelled_keys(&mut self, entries: &[(Node, Node)]) {
        for (key, _) in entries {
            if !matches!(key.kind, Kind::Str(_) | Kind::Int(_)) {
                let message = format!("this key is read as a {}. Put it in double quotes", key.type_name());
                self.fail(message, key.position);
            }
        }
        let mut names = std::collections::HashSet::new();
        for (key, _) in entries.iter().filter(|(key, _)| key.as_str() != Some("\0<<")) {
            if !names.insert(key.key_string()) {
                self.fail(format!("the key {} occurs twice", key.key_string()), key.position);
            }
        }
    }

    pub(crate) fn duplicate_keys(self) -> Vec<DuplicateKey> {
        self.duplicates.unwrap_or_default()
    }

    /// Records duplicate keys, except for `<<`, which may be repeated.
    fn record_duplicates(&mut self, entries: &[(Node, Node)]) {
        if self.is_exact {
            self.reject_respelled_keys(entries);
        }
        let Some(duplicates) = &mut self.duplicates else { return };
        let mut first: HashMap<Cow<'_, str>, SourcePosition> = HashMap::new();
        for (key, _) in entries.iter().filter(|(key, _)| key.as_str() != Some("\0<<")) {
            match first.entry(identity(key)) {
                Entry::Occupied(first) => duplicates.push(DuplicateKey {
                    key: key.key_string(),
                    first: *first.get(),
                    duplicate: key.position,
                }),
                Entry::Vacant(slot) => drop(slot.insert(key.position)),
            }
        }
    }

    pub(crate) fn defer(&mut self, error: YamlError) {
        self.first_error.get_or_insert(error);
    }

    fn fail(&mut self, message: impl Into<String>, position: SourcePosition) {
        self.defer(YamlError::new(Stage::Constructor, message, position));
    }

    /// Completes the document.
    ///
    /// # Errors
    /// Returns the first deferred error.
    pub(crate) fn finish(&mut self) -> Result<(), YamlError> {
        self.first_error.take().map_or(Ok(()), Err)
    }

    pub(crate) fn collection_tag(&mut self, tag: Option<&str>, expected: CollectionKind, position: SourcePosition) {
        let name = match expected {
            CollectionKind::Seq => "seq",
            CollectionKind::Map => "map",
        };
        match tag {
            None | Some("!") => {}
            Some(tag) if tag.strip_prefix(CORE_PREFIX) == Some(name) => {}
            Some(tag) if expected == CollectionKind::Map && is_set(tag) => {}
            Some(tag) => self.fail(format!("the tag {tag} cannot be used for a {name}"), position),
        }
    }

    pub(crate) fn scalar(
        &mut self,
        text: Cow<'t, str>,
        plain: bool,
        tag: Option<&str>,
        position: SourcePosition,
    ) -> Node {
        let kind = match tag {
            None if !plain => self.string(text),
            None | Some("!") => self.plain(text, position),
            Some(tag) => self.tagged(text, tag, position),
        };
        Node::new(kind, position)
    }

    fn string(&mut self, text: Cow<'t, str>) -> Kind {
        Kind::Str(self.interner.intern(text))
    }

    fn plain(&mut self, text: Cow<'t, str>, position: SourcePosition) -> Kind {
        match scalar::resolve(&text) {
            Ok(Some(kind)) => {
                if self.is_exact || self.respelled.is_some() {
                    self.check_spelling(&text, &kind, position);
                }
                kind
            }
            Ok(None) => {
                if matches!(&*text, "=" | "<<") {
                    // As a key, `<<` is a merge and `=` is a string. The NUL prefix marks them for the mapping to
                    // handle.
                    return Kind::Str(self.interner.intern(Cow::Owned(format!("\0{text}"))));
                }
                self.string(text)
            }
            Err(message) => {
                self.fail(message, position);
                Kind::Null
            }
        }
    }

    fn tagged(&mut self, text: Cow<'t, str>, tag: &str, position: SourcePosition) -> Kind {
        let resolved = match tag.strip_prefix(CORE_PREFIX) {
            Some("str") => return self.string(text),
            Some("binary") => binary::decode_base64(&text).map(|bytes| binary::to_tagged_map(&bytes, position)),
            Some("null") => return Kind::Null,
            Some("bool") => match text.to_ascii_lowercase().as_str() {
                "yes" | "true" | "on" => Ok(Kind::Bool(true)),
                "no" | "false" | "off" => Ok(Kind::Bool(false)),
                _ => Err(format!("{text:?} is neither true nor false")),
            },
            Some("int") => scalar::forced_integer(&text),
            Some("float") => scalar::forced_float(&text),
            Some("timestamp") => match scalar::resolve(&text) {
                Ok(Some(kind @ Kind::Timestamp(_))) => Ok(kind),
                _ => Err(format!("{text:?} is not a valid date")),
            },
            _ => Err(format!("the tag {tag} is unknown")),
        };
        resolved.unwrap_or_else(|message| {
            self.fail(message, position);
            Kind::Null
        })
    }

    pub(crate) fn sequence(&mut self, items: Vec<Node>, position: SourcePosition) -> Node {
        items.iter().for_each(|item| self.reject_key_only_scalar(item));
        Node::seq(items, position)
    }

    /// Builds a mapping and applies `<<`. The mapping's own keys override merged ones, and earlier merged mappings
    /// override later ones. A duplicate key keeps its first position and takes the last value.
    ///
    /// A set becomes the list of its keys. The keys are sorted, so that the result does not depend on the order in the
    /// source.
    pub(crate) fn mapping(&mut self, entries: Vec<(Node, Node)>, tag: Option<&str>, position: SourcePosition) -> Node {
        self.record_duplicates(&entries);
        let has_merge = entries.iter().any(|(key, _)| key.as_str() == Some("\0<<"));
        let entries = if has_merge { self.apply_merges(entries) } else { entries };
        let entries = self.deduplicate(entries);
        if !tag.is_some_and(is_set) {
            return Node::map(entries, position);
        }
        let mut keys: Vec<Node> = entries.into_iter().map(|(key, _)| key).collect();
        keys.sort_by_cached_key(|key| key.to_json().to_string());
        Node::seq(keys, position)
    }

    fn apply_merges(&mut self, entries: Vec<(Node, Node)>) -> Vec<(Node, Node)> {
        let mut inherited = Vec::new();
        let mut own = Vec::new();
        for (key, value) in entries {
            if key.as_str() != Some("\0<<") {
                own.push((key, value));
                continue;
            }
            match &value.kind {
                Kind::Map(merged) => inherited.extend(merged.iter().cloned()),
                Kind::Seq(items) => {
                    // Later entries override earlier ones, so the first mapping is added last.
                    for item in items.iter().rev() {
                        match &item.kind {
                            Kind::Map(merged) => inherited.extend(merged.iter().cloned()),
                            _ => self.fail("only mappings can be merged with <<", item.position),
                        }
                    }
                }
                _ => self.fail("only mappings can be merged with <<", value.position),
            }
        }
        inherited.extend(own);
        inherited
    }

    fn deduplicate(&mut self, mut entries: Vec<(Node, Node)>) -> Vec<(Node, Node)> {
        for (key, value) in &mut entries {
            match &key.kind {
                Kind::Seq(_) | Kind::Map(_) => self.fail("a list or mapping cannot be a key", key.position),
                Kind::Str(text) if &**text == "\0=" => key.kind = Kind::Str(self.interner.intern(Cow::Borrowed("="))),
                _ => {}
            }
            self.reject_key_only_scalar(value);
        }
        if entries.len() <= MAX_LINEAR_SEARCH_KEYS {
            for at in 1..entries.len() {
                let first = (0..at).find(|earlier| is_same_key(&entries[*earlier].0, &entries[at].0));
                if first.is_some() {
                    return deduplicate_with_index(entries);
                }
            }
            return entries;
        }
        deduplicate_with_index(entries)
    }

    /// Rejects a plain `<<` or `=` that is not a mapping key.
    pub(crate) fn reject_key_only_scalar(&mut self, value: &Node) {
        if value
            .as_str()
            .is_some_and(|text| text.starts_with('\0') && text.len() > 1)
        {
            self.fail(
                "'<<' and '=' are only allowed as keys: put them in quotes",
                value.position,
            );
        }
    }
}

fn is_set(tag: &str) -> bool {
    tag.strip_prefix(CORE_PREFIX) == Some("set")
}

fn is_same_key(a: &Node, b: &Node) -> bool {
    match (&a.kind, &b.kind) {
        (Kind::Str(a), Kind::Str(b)) => SharedStr::ptr_eq(a, b) || a == b,
        (Kind::Str(_), _) | (_, Kind::Str(_)) => false,
        _ => identity(a) == identity(b),
    }
}

/// Returns the string by which keys are compared. As in Cloudify's parser, 1, 1.0 and true are the same key.
fn identity(key: &Node) -> Cow<'_, str> {
    match &key.kind {
        Kind::Str(text) => Cow::Borrowed(text),
        Kind::Bool(value) => Cow::Owned(format!("\0{}", i64::from(*value))),
        Kind::Int(value) => Cow::Owned(format!("\0{value}")),
        Kind::Float(value) => Cow::Owned(format!("\0{value}")),
        _ => Cow::Owned(format!("\0{}:{}", key.type_name(), key.key_string())),
    }
}

fn deduplicate_with_index(entries: Vec<(Node, Node)>) -> Vec<(Node, Node)> {
    let mut result: Vec<(Node, Node)> = Vec::with_capacity(entries.len());
    let mut positions: HashMap<SharedStr, usize, BuildHasherDefault<rustc_hash::FxHasher>> =
        HashMap::with_capacity_and_hasher(entries.len(), BuildHasherDefault::default());
    for (key, value) in entries {
        let identity = match &key.kind {
            Kind::Str(text) => text.clone(),
            _ => identity(&key).into(),
        };
        match positions.get(&identity) {
            Some(index) => result[*index].1 = value,
            None => {
                positions.insert(identity, result.len());
                result.push((key, value));
            }
        }
    }
    result
}
