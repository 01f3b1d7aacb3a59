//! Builds the tree from tokens. It checks the grammar, resolves anchors, and enforces the depth and size limits.

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use crate::construct::{CollectionKind, Constructor, RespelledScalars};
use crate::scanner::Scanner;
use crate::token::{Mark, TokenKind};
use crate::{DuplicateKey, Kind, Limits, Node, SharedStr, Stage, YamlError};

/// A parser for one document.
pub(crate) struct Composer<'t, 'l> {
    scanner: Scanner<'t>,
    limits: &'l Limits,
    depth: usize,
    nodes: usize,
    alias_nodes: usize,
    anchors: HashMap<&'t str, Anchor>,
    /// The declared tag handles and their prefixes.
    handles: Vec<(Cow<'t, str>, Cow<'t, str>)>,
    constructor: Constructor<'t>,
}

/// The value of an anchor.
enum Anchor {
    /// The value is still being parsed.
    InProgress,
    /// The complete value and the number of nodes in it.
    Complete(Node, usize),
}

/// The anchor and tag that may precede a value.
#[derive(Default)]
struct Properties<'t> {
    anchor: Option<&'t str>,
    tag: Option<Cow<'t, str>>,
}

const CORE_PREFIX: &str = "tag:yaml.org,2002:";

impl<'t, 'l> Composer<'t, 'l> {
    pub(crate) fn new(text: &'t str, source: u16, limits: &'l Limits) -> Self {
        Self {
            scanner: Scanner::new(text, source),
            limits,
            depth: 0,
            nodes: 0,
            alias_nodes: 0,
            anchors: HashMap::new(),
            handles: Vec::new(),
            constructor: Constructor::default(),
        }
    }

    pub(crate) fn exact(mut self) -> Self {
        self.constructor.require_exact_values();
        self
    }

    /// Parses the document and returns its duplicate keys.
    pub(crate) fn duplicate_keys(mut self) -> Vec<DuplicateKey> {
        self.constructor.track_duplicate_keys();
        // Syntax errors are ignored here. They are reported when the caller parses the values.
        drop(self.run());
        self.constructor.duplicate_keys()
    }

    pub(crate) fn respelled_scalars(mut self) -> RespelledScalars {
        self.constructor.track_respelled_scalars();
        // Syntax errors are ignored here. They are reported when the caller parses the values.
        drop(self.run());
        self.constructor.respelled_scalars()
    }

    /// Parses the only document and returns its value, or `None` if the input has no document.
    pub(crate) fn run(&mut self) -> Result<Option<Node>, YamlError> {
        let first = &self.scanner.peek()?.kind;
        let is_bare = !matches!(
            first,
            TokenKind::YamlDirective { .. }
                | TokenKind::TagDirective { .. }
                | TokenKind::OtherDirective
                | TokenKind::DocumentStart
                | TokenKind::StreamEnd
        );
        if !is_bare && !self.begin_document()? {
            return Ok(None);
        }
        let root = if !is_bare && self.is_at_document_end()? {
            let mark = self.scanner.peek()?.mark;
            self.empty(mark, Properties::default())?
        } else {
            self.node(true, false)?
        };
        if matches!(self.scanner.peek()?.kind, TokenKind::DocumentEnd) {
            self.scanner.next()?;
        }
        let next = self.scanner.peek()?.mark;
        if self.begin_document()? {
            return Err(self.error(
                Stage::Composer,
                "a second document begins here, but only one is allowed",
                next,
            ));
        }
        self.constructor.reject_key_only_scalar(&root);
        self.constructor.finish()?;
        Ok(Some(root))
    }

    /// Advances to the start of a document. Returns `false` at the end of the input.
    fn begin_document(&mut self) -> Result<bool, YamlError> {
        while matches!(self.scanner.peek()?.kind, TokenKind::DocumentEnd) {
            self.scanner.next()?;
        }
        if matches!(self.scanner.peek()?.kind, TokenKind::StreamEnd) {
            return Ok(false);
        }
        self.handles.clear();
        let mut has_version = false;
        loop {
            let token = self.scanner.next()?;
            match token.kind {
                TokenKind::YamlDirective { major } => {
                    if has_version || major != 1 {
                        return Err(self.error(Stage::Parser, "one '%YAML 1.…' is expected", token.mark));
                    }
                    has_version = true;
                }
                TokenKind::TagDirective { handle, prefix } => {
                    if self.handles.iter().any(|(known, _)| *known == handle) {
                        return Err(self.error(Stage::Parser, "the handle is declared twice", token.mark));
                    }
                    self.handles.push((handle, prefix));
                }
                TokenKind::OtherDirective => {}
                TokenKind::DocumentStart => return Ok(true),
                other => {
                    let message = format!("the start of a document is expected, found {}", other.name());
                    return Err(self.error(Stage::Parser, message, token.mark));
                }
            }
        }
    }

    fn is_at_document_end(&mut self) -> Result<bool, YamlError> {
        Ok(matches!(
            self.scanner.peek()?.kind,
            TokenKind::YamlDirective { .. }
                | TokenKind::TagDirective { .. }
                | TokenKind::OtherDirective
                | TokenKind::DocumentStart
                | TokenKind::DocumentEnd
                | TokenKind::StreamEnd
        ))
    }

    fn error(&self, stage: Stage, message: impl Into<String>, mark: Mark) -> YamlError {
        YamlError::new(stage, message, self.scanner.position_of(mark))
    }

    fn count(&mut self, mark: Mark) -> Result<(), YamlError> {
        self.nodes += 1;
        if self.nodes > self.limits.nodes {
            let message = format!("more than {} values", self.limits.nodes);
            return Err(self.error(Stage::Limit, message, mark));
        }
        Ok(())
    }

    /// Parses a value. `block` allows a block collection here, and `indentless` allows a list in the same column as its
    /// key.
    fn node(&mut self, block: bool, indentless: bool) -> Result<Node, YamlError> {
        if let TokenKind::Alias(name) = self.scanner.peek()?.kind {
            let mark = self.scanner.next()?.mark;
            return self.alias(name, mark);
        }
        let start = self.scanner.peek()?.mark;
        let properties = self.properties()?;
        let first_node = self.nodes;
        if let Some(name) = properties.anchor {
            match self.anchors.entry(name) {
                Entry::Vacant(entry) => {
                    entry.insert(Anchor::InProgress);
                }
                Entry::Occupied(_) => {
                    return Err(self.error(
                        Stage::Composer,
                        format!("the anchor {name:?} is already defined"),
                        start,
                    ));
                }
            }
        }
        self.depth += 1;
        if self.depth > self.limits.depth {
            let message = format!("nested deeper than {} levels", self.limits.depth);
            return Err(self.error(Stage::Limit, message, start));
        }
        let anchor = properties.anchor;
        let node = self.content(block, indentless, start, properties)?;
        self.depth -= 1;
        if let Some(name) = anchor {
            let size = self.nodes - first_node;
            self.anchors.insert(name, Anchor::Complete(node.clone(), size));
        }
        Ok(node)
    }

    fn alias(&mut self, name: &str, mark: Mark) -> Result<Node, YamlError> {
        match self.anchors.get(name) {
            None => Err(self.error(Stage::Composer, format!("the anchor {name:?} is not defined"), mark)),
            Some(Anchor::InProgress) => {
                let message = format!("the value of {name:?} contains itself");
                self.constructor.defer(YamlError::new(
                    Stage::Constructor,
                    message,
                    self.scanner.position_of(mark),
                ));
                self.count(mark)?;
                Ok(Node::new(Kind::Null, self.scanner.position_of(mark)))
            }
            Some(Anchor::Complete(node, size)) => {
                let node = node.clone();
                let size = *size;
                self.nodes = self.nodes.saturating_add(size);
                self.alias_nodes = self.alias_nodes.saturating_add(size);
                if self.alias_nodes > self.limits.alias_nodes || self.nodes > self.limits.nodes {
                    let message = format!("aliases expand to more than {} values", self.limits.alias_nodes);
                    return Err(self.error(Stage::Limit, message, mark));
                }
                Ok(node)
            }
        }
    }

    fn properties(&mut self) -> Result<Properties<'t>, YamlError> {
        let mut properties = Properties::default();
        loop {
            match &self.scanner.peek()?.kind {
                TokenKind::Anchor(name) if properties.anchor.is_none() => {
                    properties.anchor = Some(name);
                    self.scanner.next()?;
                }
                TokenKind::Tag { .. } if properties.tag.is_none() => {
                    let token = self.scanner.next()?;
                    if let TokenKind::Tag { handle, suffix } = token.kind {
                        properties.tag = Some(self.full_tag(handle, suffix, token.mark)?);
                    }
                }
                _ => return Ok(properties),
            }
        }
    }

    fn full_tag(
        &self,
        handle: Option<Cow<'t, str>>,
        suffix: Cow<'t, str>,
        mark: Mark,
    ) -> Result<Cow<'t, str>, YamlError> {
        let Some(handle) = handle else { return Ok(suffix) };
        let declared = self.handles.iter().find(|(known, _)| *known == handle);
        let prefix = match (declared, &*handle) {
            (Some((_, prefix)), _) => prefix,
            (None, "!") => "!",
            (None, "!!") => CORE_PREFIX,
            _ => {
                return Err(self.error(
                    Stage::Parser,
                    format!("the handle {handle} of a tag is not declared"),
                    mark,
                ));
            }
        };
        Ok(Cow::Owned(format!("{prefix}{suffix}")))
    }

    fn content(
        &mut self,
        block: bool,
        indentless: bool,
        start: Mark,
        properties: Properties<'t>,
    ) -> Result<Node, YamlError> {
        let token = self.scanner.peek()?;
        let mark = token.mark;
        match &token.kind {
            TokenKind::Scalar { .. } => {
                let token = self.scanner.next()?;
                self.count(mark)?;
                let position = self.scanner.position_of(mark);
                let TokenKind::Scalar { text, plain } = token.kind else {
                    return Ok(Node::new(Kind::Null, position));
                };
                Ok(self
                    .constructor
                    .scalar(text, plain, properties.tag.as_deref(), position))
            }
            TokenKind::BlockEntry if indentless => self.indentless_sequence(mark, &properties),
            TokenKind::FlowSequenceStart => self.flow_sequence(mark, &properties),
            TokenKind::FlowMappingStart => self.flow_mapping(mark, &properties),
            TokenKind::BlockSequenceStart if block => self.block_sequence(mark, &properties),
            TokenKind::BlockMappingStart if block => self.block_mapping(mark, &properties),
            _ if properties.anchor.is_some() || properties.tag.is_some() => self.empty(start, properties),
            other => {
                let message = format!("a value is expected, found {}", other.name());
                Err(self.error(Stage::Parser, message, mark))
            }
        }
    }

    /// Returns the node for an omitted value.
    fn empty(&mut self, mark: Mark, properties: Properties<'t>) -> Result<Node, YamlError> {
        self.count(mark)?;
        let position = self.scanner.position_of(mark);
        Ok(self
            .constructor
            .scalar(Cow::Borrowed(""), true, properties.tag.as_deref(), position))
    }

    fn empty_here(&mut self) -> Result<Node, YamlError> {
        let mark = self.scanner.peek()?.mark;
        self.empty(mark, Properties::default())
    }

    fn begin(&mut self, mark: Mark, properties: &Properties<'t>, expected: CollectionKind) -> Result<(), YamlError> {
        self.count(mark)?;
        let position = self.scanner.position_of(mark);
        self.constructor
            .collection_tag(properties.tag.as_deref(), expected, position);
        Ok(())
    }

    fn block_sequence(&mut self, mark: Mark, properties: &Properties<'t>) -> Result<Node, YamlError> {
        self.begin(mark, properties, CollectionKind::Seq)?;
        self.scanner.next()?;
        let mut items = Vec::new();
        loop {
            let token = self.scanner.next()?;
            match token.kind {
                TokenKind::BlockEntry => {
                    let next = &self.scanner.peek()?.kind;
                    let item = if matches!(next, TokenKind::BlockEntry | TokenKind::BlockEnd) {
                        self.empty_here()?
                    } else {
                        self.node(true, false)?
                    };
                    items.push(item);
                }
                TokenKind::BlockEnd => {
                    let position = self.scanner.position_of(mark);
                    return Ok(self.constructor.sequence(items, position));
                }
                other => {
                    let message = format!("the next item of a list is expected, found {}", other.name());
                    return Err(self.error(Stage::Parser, message, token.mark));
                }
            }
        }
    }

    /// Parses a list whose dashes are in the same column as its key.
    fn indentless_sequence(&mut self, mark: Mark, properties: &Properties<'t>) -> Result<Node, YamlError> {
        self.begin(mark, properties, CollectionKind::Seq)?;
        let mut items = Vec::new();
        while matches!(self.scanner.peek()?.kind, TokenKind::BlockEntry) {
            self.scanner.next()?;
            let item = match self.scanner.peek()?.kind {
                TokenKind::BlockEntry | TokenKind::Key | TokenKind::Value | TokenKind::BlockEnd => self.empty_here()?,
                _ => self.node(true, false)?,
            };
            items.push(item);
        }
        let position = self.scanner.position_of(mark);
        Ok(self.constructor.sequence(items, position))
    }

    fn block_mapping(&mut self, mark: Mark, properties: &Properties<'t>) -> Result<Node, YamlError> {
        self.begin(mark, properties, CollectionKind::Map)?;
        self.scanner.next()?;
        let mut entries = Vec::new();
        loop {
            let token = self.scanner.next()?;
            match token.kind {
                TokenKind::Key => {
                    let key = self.block_mapping_part()?;
                    let value = if matches!(self.scanner.peek()?.kind, TokenKind::Value) {
                        self.scanner.next()?;
                        self.block_mapping_part()?
                    } else {
                        self.empty_here()?
                    };
                    entries.push((key, value));
                }
                TokenKind::BlockEnd => {
                    let position = self.scanner.position_of(mark);
                    return Ok(self.constructor.mapping(entries, properties.tag.as_deref(), position));
                }
                other => {
                    let message = format!("the next key of a mapping is expected, found {}", other.name());
                    return Err(self.error(Stage::Parser, message, token.mark));
                }
            }
        }
    }

    fn block_mapping_part(&mut self) -> Result<Node, YamlError> {
        match self.scanner.peek()?.kind {
            TokenKind::Key | TokenKind::Value | TokenKind::BlockEnd => self.empty_here(),
            _ => self.node(true, true),
        }
    }

    fn flow_sequence(&mut self, mark: Mark, properties: &Properties<'t>) -> Result<Node, YamlError> {
        self.begin(mark, properties, CollectionKind::Seq)?;
        self.scanner.next()?;
        let mut items: Vec<Node> = Vec::new();
        while !matches!(self.scanner.peek()?.kind, TokenKind::FlowSequenceEnd) {
            if !items.is_empty() {
                self.flow_entry("]")?;
            }
            let next = self.scanner.peek()?;
            let next_mark = next.mark;
            match next.kind {
                TokenKind::Key => {
                    self.count(next_mark)?;
                    self.scanner.next()?;
                    let pair = self.flow_pair(false)?;
                    let position = self.scanner.position_of(next_mark);
                    items.push(self.constructor.mapping(vec![pair], None, position));
                }
                TokenKind::FlowSequenceEnd => break,
                _ => items.push(self.node(false, false)?),
            }
        }
        self.scanner.next()?;
        let position = self.scanner.position_of(mark);
        Ok(self.constructor.sequence(items, position))
    }

    fn flow_mapping(&mut self, mark: Mark, properties: &Properties<'t>) -> Result<Node, YamlError> {
        self.begin(mark, properties, CollectionKind::Map)?;
        self.scanner.next()?;
        let mut entries = Vec::new();
        while !matches!(self.scanner.peek()?.kind, TokenKind::FlowMappingEnd) {
            if !entries.is_empty() {
                self.flow_entry("}")?;
            }
            match self.scanner.peek()?.kind {
                TokenKind::Key => {
                    self.scanner.next()?;
                    entries.push(self.flow_pair(true)?);
                }
                TokenKind::FlowMappingEnd => break,
                _ => {
                    let key = self.node(false, false)?;
                    entries.push((key, self.empty_here()?));
                }
            }
        }
        self.scanner.next()?;
        let position = self.scanner.position_of(mark);
        Ok(self.constructor.mapping(entries, properties.tag.as_deref(), position))
    }

    fn flow_entry(&mut self, end: &str) -> Result<(), YamlError> {
        let token = self.scanner.next()?;
        if matches!(token.kind, TokenKind::FlowEntry) {
            return Ok(());
        }
        let message = format!("',' or '{end}' is expected, found {}", token.kind.name());
        Err(self.error(Stage::Parser, message, token.mark))
    }

    /// Parses a key and its value in a flow collection, starting after the key token.
    fn flow_pair(&mut self, in_mapping: bool) -> Result<(Node, Node), YamlError> {
        let ends = |kind: &TokenKind<'_>| match kind {
            TokenKind::FlowEntry => true,
            TokenKind::FlowMappingEnd => in_mapping,
            TokenKind::FlowSequenceEnd => !in_mapping,
            _ => false,
        };
        let next = &self.scanner.peek()?.kind;
        let key = if matches!(next, TokenKind::Value) || ends(next) {
            self.empty_here()?
        } else {
            self.node(false, false)?
        };
        if !matches!(self.scanner.peek()?.kind, TokenKind::Value) {
            return Ok((key, self.empty_here()?));
        }
        self.scanner.next()?;
        let value = if ends(&self.scanner.peek()?.kind) {
            self.empty_here()?
        } else {
            self.node(false, false)?
        };
        Ok((key, value))
    }
}

/// A string interner, so that a key that occurs many times in a file is allocated once.
#[derive(Default)]
pub(crate) struct Interner<'t>(HashMap<&'t str, SharedStr, std::hash::BuildHasherDefault<rustc_hash::FxHasher>>);

/// Maximum length of an interned string. Longer strings rarely repeat.
const MAX_INTERNED_BYTES: usize = 64;

impl<'t> Interner<'t> {
    pub(crate) fn intern(&mut self, text: Cow<'t, str>) -> SharedStr {
        match text {
            Cow::Borrowed(text) if text.len() <= MAX_INTERNED_BYTES => {
                self.0.entry(text).or_insert_with(|| SharedStr::from(text)).clone()
            }
            Cow::Borrowed(text) => text.into(),
            Cow::Owned(text) => text.into(),
        }
    }
}
