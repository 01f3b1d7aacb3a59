//! Paths in the resource tree. They are raw bytes, as in the file system.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum length of a path component, which is the limit of Linux file systems.
pub const MAX_COMPONENT_BYTES: usize = 255;
/// Maximum length of a path. Linux allows 4,096 bytes for a full path; the remainder is reserved for the location of
/// the tree.
pub const MAX_PATH_BYTES: usize = 3584;
/// Names with this prefix are reserved for the manager, in every directory of the tree.
pub const RESERVED_PREFIX: &[u8] = b".conclave-";

/// A path relative to the root of the resource tree: valid components separated by single slashes.
///
/// It is cheap to clone. Paths sort by bytes, so everything below a directory forms one range
/// ([`FilePath::descendant_range`]).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FilePath(Arc<[u8]>);

/// The reason why a path is not valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPath {
    /// The path is empty, contains `//`, or starts or ends with a slash.
    #[error(
        "it has an empty component: use a path relative to the resource directory, without a leading or trailing \
         slash"
    )]
    Empty,
    /// A component is `.` or `..`.
    #[error("it contains a `.` or `..` component")]
    Dots,
    #[error("it contains a zero byte")]
    ZeroByte,
    /// A component is too long for the file system.
    #[error("a component is longer than {MAX_COMPONENT_BYTES} bytes")]
    ComponentTooLong,
    /// The full path is too long.
    #[error("it is longer than {MAX_PATH_BYTES} bytes")]
    TooLong,
    /// A component is reserved for the manager.
    #[error("names that begin with `.conclave-` are reserved")]
    Reserved,
    /// An escape sequence is not valid.
    #[error("write a backslash as `\\\\` and any other byte as `\\xNN`")]
    Escape,
}

impl FilePath {
    /// Validates `bytes` and creates a path.
    ///
    /// # Errors
    /// [`InvalidPath`] if the path cannot exist in the resource tree.
    pub fn new(bytes: impl AsRef<[u8]>) -> Result<Self, InvalidPath> {
        let bytes = bytes.as_ref();
        if bytes.len() > MAX_PATH_BYTES {
            return Err(InvalidPath::TooLong);
        }
        for component in bytes.split(|byte| *byte == b'/') {
            match component {
                b"" => return Err(InvalidPath::Empty),
                b"." | b".." => return Err(InvalidPath::Dots),
                component if component.contains(&0) => return Err(InvalidPath::ZeroByte),
                component if component.len() > MAX_COMPONENT_BYTES => return Err(InvalidPath::ComponentTooLong),
                component if component.starts_with(RESERVED_PREFIX) => return Err(InvalidPath::Reserved),
                _ => {}
            }
        }
        Ok(Self(bytes.into()))
    }

    /// Parses the format that [`fmt::Display`] produces: UTF-8, with `\\` for a backslash and `\xNN` for other bytes.
    ///
    /// # Errors
    /// [`InvalidPath`] if the path or an escape sequence is not valid.
    pub fn from_text(text: &str) -> Result<Self, InvalidPath> {
        Self::new(unescape(text)?)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the parent directory, or `None` if the path is directly in the root.
    pub fn parent(&self) -> Option<Self> {
        let slash = self.0.iter().rposition(|byte| *byte == b'/')?;
        Some(Self(self.0[..slash].into()))
    }

    /// Returns the ancestor directories, outermost first.
    pub fn ancestors(&self) -> impl Iterator<Item = Self> + '_ {
        let slashes = self.0.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        slashes.map(|(slash, _)| Self(self.0[..slash].into()))
    }

    /// Returns the last component.
    pub fn name(&self) -> &[u8] {
        self.0.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
    }

    /// Returns the first component.
    pub fn first_component(&self) -> &[u8] {
        self.0.split(|byte| *byte == b'/').next().unwrap_or_default()
    }

    /// Returns the path of `name` in this directory.
    ///
    /// # Errors
    /// [`InvalidPath`] if the name or the resulting path is not valid.
    pub fn join(&self, name: impl AsRef<[u8]>) -> Result<Self, InvalidPath> {
        let mut full_path = self.0.to_vec();
        full_path.push(b'/');
        full_path.extend_from_slice(name.as_ref());
        Self::new(full_path)
    }

    /// Returns whether the path is `root` or below it.
    pub fn is_within(&self, root: &Self) -> bool {
        self.0
            .strip_prefix(&*root.0)
            .is_some_and(|rest| rest.is_empty() || rest[0] == b'/')
    }

    /// Replaces the prefix `from` with `to`. Returns `None` if the path is not within `from` or the result would be too
    /// long.
    pub fn replace_prefix(&self, from: &Self, to: &Self) -> Option<Self> {
        if !self.is_within(from) {
            return None;
        }
        let mut full_path = to.0.to_vec();
        full_path.extend_from_slice(&self.0[from.0.len()..]);
        Self::new(full_path).ok()
    }

    /// Returns the bounds of the range of paths that start with this path and a slash. The range excludes the path
    /// itself.
    pub fn descendant_range(&self) -> (Self, Self) {
        let with = |last: u8| {
            let mut bytes = self.0.to_vec();
            bytes.push(last);
            Self(bytes.into())
        };
        // The exclusive upper bound ends with the byte that follows the slash in byte order.
        (with(b'/'), with(b'/' + 1))
    }
}

impl AsRef<[u8]> for FilePath {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for FilePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape(&self.0))
    }
}

impl fmt::Debug for FilePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", escape(&self.0))
    }
}

/// Escapes bytes as a string that [`unescape`] can decode. Printable UTF-8 is left unchanged.
pub(super) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                control if control.is_control() => {
                    let mut buffer = [0; 4];
                    push_hex_escapes(&mut text, control.encode_utf8(&mut buffer).as_bytes());
                }
                other => text.push(other),
            }
        }
        push_hex_escapes(&mut text, chunk.invalid());
    }
    text
}

fn push_hex_escapes(text: &mut String, bytes: &[u8]) {
    use fmt::Write;
    for byte in bytes {
        // Writing to a string cannot fail.
        let _written = write!(text, "\\x{byte:02x}");
    }
}

pub(super) fn unescape(text: &str) -> Result<Vec<u8>, InvalidPath> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        if *first != b'\\' {
            bytes.push(*first);
            continue;
        }
        match rest {
            [b'\\', after @ ..] => {
                bytes.push(b'\\');
                rest = after;
            }
            [b'x', high, low, after @ ..] => {
                let digit = |byte: u8| char::from(byte).to_digit(16).ok_or(InvalidPath::Escape);
                let value = digit(*high)? * 16 + digit(*low)?;
                bytes.push(u8::try_from(value).map_err(|_| InvalidPath::Escape)?);
                rest = after;
            }
            _ => return Err(InvalidPath::Escape),
        }
    }
    Ok(bytes)
}

/// Serializes raw bytes in MessagePack, and an escaped string in human-readable formats.
pub(super) fn serialize_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        serializer.serialize_str(&escape(bytes))
    } else {
        serializer.serialize_bytes(bytes)
    }
}

pub(super) fn deserialize_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    struct BytesVisitor;
    impl<'de> serde::de::Visitor<'de> for BytesVisitor {
        type Value = Vec<u8>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("bytes, or escaped text")
        }

        fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }

        fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
            Ok(bytes)
        }

        fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Vec<u8>, E> {
            unescape(text).map_err(E::custom)
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut items: A) -> Result<Vec<u8>, A::Error> {
            let mut bytes = Vec::new();
            while let Some(byte) = items.next_element()? {
                bytes.push(byte);
            }
            Ok(bytes)
        }
    }
    if deserializer.is_human_readable() {
        deserializer.deserialize_str(BytesVisitor)
    } else {
        deserializer.deserialize_byte_buf(BytesVisitor)
    }
}

impl Serialize for FilePath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize_bytes(&self.0, serializer)
    }
}

impl<'de> Deserialize<'de> for FilePath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(deserialize_bytes(deserializer)?).map_err(serde::de::Error::custom)
    }
}
