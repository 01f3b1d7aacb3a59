//! The tree of parsed values.

use std::sync::Arc;

use serde_json::{Map, Number, Value};

/// A reference-counted string.
pub type SharedStr = Arc<str>;

/// The position in the source at which a value starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SourcePosition {
    /// The index that the caller assigned to the file, when it parses several.
    pub source: u16,
    /// One-based column, saturating at 65535.
    pub column: u16,
    /// One-based line, or 0 if the value does not come from a source file.
    pub line: u32,
}

/// A value with its source position.
#[derive(Debug, Clone, PartialEq)]
pub struct Node {
    pub kind: Kind,
    pub position: SourcePosition,
}

/// The type and content of a value. It is cheap to clone, because lists and mappings are shared.
#[derive(Debug, Clone, PartialEq)]
pub enum Kind {
    /// `null`, `~` or nothing.
    Null,
    /// `true`, `yes`, `on` and their opposites.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// An integer that does not fit in an `i64`, as decimal digits.
    BigInt(SharedStr),
    /// Any other number.
    Float(f64),
    /// A string.
    Str(SharedStr),
    /// A date (`2001-12-14`) or a date and time (`2001-12-14 21:59:43.100000-05:00`), normalized to these formats. YAML
    /// 1.1 distinguishes timestamps from strings, but JSON has no such type.
    Timestamp(SharedStr),
    /// A list.
    Seq(Arc<Vec<Node>>),
    /// Key-value pairs in source order, with unique keys.
    Map(Arc<Vec<(Node, Node)>>),
}

impl Node {
    pub fn new(kind: Kind, position: SourcePosition) -> Self {
        Self { kind, position }
    }

    /// Creates a string node.
    pub fn string(text: impl Into<SharedStr>, position: SourcePosition) -> Self {
        Self::new(Kind::Str(text.into()), position)
    }

    /// Creates a mapping node. The caller must ensure that the keys are unique.
    pub fn map(entries: Vec<(Node, Node)>, position: SourcePosition) -> Self {
        Self::new(Kind::Map(Arc::new(entries)), position)
    }

    /// Creates a list node.
    pub fn seq(items: Vec<Node>, position: SourcePosition) -> Self {
        Self::new(Kind::Seq(Arc::new(items)), position)
    }

    /// Returns the value if it is a string.
    pub fn as_str(&self) -> Option<&str> {
        match &self.kind {
            Kind::Str(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the shared string if the value is a string.
    pub fn as_shared_str(&self) -> Option<&SharedStr> {
        match &self.kind {
            Kind::Str(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the entries if the value is a mapping.
    pub fn as_map(&self) -> Option<&[(Node, Node)]> {
        match &self.kind {
            Kind::Map(entries) => Some(entries),
            _ => None,
        }
    }

    /// Returns the items if the value is a list.
    pub fn as_seq(&self) -> Option<&[Node]> {
        match &self.kind {
            Kind::Seq(items) => Some(items),
            _ => None,
        }
    }

    /// Returns the value for `key` in a mapping. The search is linear, so use it only for small mappings.
    pub fn get(&self, key: &str) -> Option<&Node> {
        self.entry(key).map(|(_, value)| value)
    }

    /// Returns the key and value nodes for `key` in a mapping. The search is linear.
    pub fn entry(&self, key: &str) -> Option<&(Node, Node)> {
        self.as_map()?.iter().find(|(name, _)| name.as_str() == Some(key))
    }

    pub fn is_null(&self) -> bool {
        self.kind == Kind::Null
    }

    /// Returns the name of the value's type, as used in error messages.
    pub fn type_name(&self) -> &'static str {
        match self.kind {
            Kind::Null => "null",
            Kind::Bool(_) => "boolean",
            Kind::Int(_) | Kind::BigInt(_) => "integer",
            Kind::Float(_) => "float",
            Kind::Str(_) => "string",
            Kind::Timestamp(_) => "date",
            Kind::Seq(_) => "list",
            Kind::Map(_) => "dict",
        }
    }

    /// Converts the value to JSON. Non-string keys become their JSON text. Non-finite floats, dates and integers beyond
    /// 64 bits become `{"$float": …}`, `{"$date": …}`, `{"$datetime": …}` and `{"$int": …}`.
    pub fn to_json(&self) -> Value {
        match &self.kind {
            Kind::Null => Value::Null,
            Kind::Bool(value) => Value::Bool(*value),
            Kind::Int(value) => Value::from(*value),
            Kind::BigInt(digits) => digits
                .parse::<u64>()
                .map_or_else(|_| tagged_object("$int", digits), Value::from),
            Kind::Float(value) => float_to_json(*value),
            Kind::Str(text) => Value::String(text.to_string()),
            Kind::Timestamp(text) => tagged_object(if text.len() > 10 { "$datetime" } else { "$date" }, text),
            Kind::Seq(items) => Value::Array(items.iter().map(Node::to_json).collect()),
            Kind::Map(entries) => Value::Object(
                entries
                    .iter()
                    .map(|(key, value)| (key.key_string(), value.to_json()))
                    .collect(),
            ),
        }
    }

    /// Returns a mapping key as a JSON object key.
    pub fn key_string(&self) -> String {
        match &self.kind {
            Kind::Str(text) => text.to_string(),
            _ => self.to_json().to_string(),
        }
    }
}

fn tagged_object(tag: &str, text: &str) -> Value {
    Value::Object(Map::from_iter([(tag.to_owned(), Value::String(text.to_owned()))]))
}

fn float_to_json(value: f64) -> Value {
    match Number::from_f64(value) {
        Some(number) => Value::Number(number),
        None if value.is_nan() => tagged_object("$float", "nan"),
        None if value > 0.0 => tagged_object("$float", "inf"),
        None => tagged_object("$float", "-inf"),
    }
}
