//! The grammar of blueprint elements, as a table: value types, known keys, required keys, the DSL version that
//! introduced each key, and how a namespace affects names and strings (docs/reference/language.md#sections).
//!
//! The structure check and the namespace renaming use the same table, because they traverse the same structure.

mod check;
mod tables;

pub(crate) use check::{DeferredError, ShapeChecker, unsupported_version_error};
pub(crate) use tables::{BLUEPRINT, IMPORT_ENTRY, section};

use conclave_yaml::{Kind, Node};

/// A bit set of value types.
pub(crate) type TypeSet = u8;

pub(crate) const STRING: TypeSet = 1;
pub(crate) const INTEGER: TypeSet = 2;
pub(crate) const FLOAT: TypeSet = 4;
pub(crate) const BOOLEAN: TypeSet = 8;
pub(crate) const LIST: TypeSet = 16;
pub(crate) const MAP: TypeSet = 32;
/// Any number. Cloudify has no name for this type, so it fails with an internal error if it finds another type.
pub(crate) const NUMBER: TypeSet = 64;
/// Any value.
pub(crate) const ANY: TypeSet = STRING | BOOLEAN | LIST | MAP | NUMBER;

/// The expected structure of an element.
pub(crate) struct Element {
    pub(crate) form: Form,
    /// Whether a namespace adds its prefix to the keys (of a mapping) or to the string (of a leaf).
    pub(crate) namespaced: bool,
}

/// The structure of an element.
pub(crate) enum Form {
    /// A value without child elements.
    Leaf(TypeSet),
    /// A mapping with arbitrary keys, whose values all have one structure.
    Map(&'static Element),
    /// A list whose items all have one structure.
    List(&'static Element),
    /// A mapping with known keys only.
    Struct(&'static [Field]),
    /// A string, or a mapping with known keys.
    StringOrStruct(&'static [Field]),
    /// A string, or a mapping with arbitrary keys.
    StringOrMap(&'static Element),
}

/// A known key.
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) element: &'static Element,
    pub(crate) required: bool,
    /// The minor DSL version that introduced the key.
    pub(crate) since: u32,
}

impl Element {
    const fn new(form: Form) -> Self {
        Self { form, namespaced: true }
    }

    const fn leaf(types: TypeSet) -> Self {
        Self::new(Form::Leaf(types))
    }

    /// Returns the element with namespace prefixing disabled.
    const fn without_namespace(self) -> Self {
        Self {
            form: self.form,
            namespaced: false,
        }
    }

    /// Returns the definition of a known key.
    pub(crate) fn field(&self, name: &str) -> Option<&'static Field> {
        match self.form {
            Form::Struct(fields) | Form::StringOrStruct(fields) => fields.iter().find(|field| field.name == name),
            _ => None,
        }
    }
}

impl Field {
    const fn new(name: &'static str, element: &'static Element) -> Self {
        Self {
            name,
            element,
            required: false,
            since: 0,
        }
    }

    const fn required(self) -> Self {
        Self { required: true, ..self }
    }

    const fn since(self, minor: u32) -> Self {
        Self { since: minor, ..self }
    }
}

/// Returns whether a value has one of the types. As in Python, booleans also count as integers.
pub(crate) fn has_type(types: TypeSet, node: &Node) -> bool {
    let actual = match node.kind {
        Kind::Null | Kind::Timestamp(_) => 0,
        Kind::Bool(_) => BOOLEAN | INTEGER | NUMBER,
        Kind::Int(_) | Kind::BigInt(_) => INTEGER | NUMBER,
        Kind::Float(_) => FLOAT | NUMBER,
        Kind::Str(_) => STRING,
        Kind::Seq(_) => LIST,
        Kind::Map(_) => MAP,
    };
    types & actual != 0
}
