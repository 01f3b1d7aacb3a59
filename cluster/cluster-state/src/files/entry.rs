//! Manifest entries: files, directories and symbolic links.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::path::{FilePath, deserialize_bytes, escape, serialize_bytes};

/// The BLAKE3 hash of a chunk or of a chunk list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContentHash(pub [u8; 32]);

impl fmt::Display for ContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl ContentHash {
    /// Parses the hexadecimal format that [`fmt::Display`] produces.
    pub fn from_text(text: &str) -> Option<Self> {
        let digits = text.as_bytes();
        let mut hash = [0; 32];
        if digits.len() != 64 {
            return None;
        }
        for (byte, pair) in hash.iter_mut().zip(digits.chunks_exact(2)) {
            let digit = |position: usize| char::from(pair[position]).to_digit(16);
            *byte = u8::try_from(digit(0)? * 16 + digit(1)?).ok()?;
        }
        Some(Self(hash))
    }
}

impl Serialize for ContentHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            serializer.serialize_bytes(&self.0)
        }
    }
}

impl<'de> Deserialize<'de> for ContentHash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        use serde::de::Error;
        if deserializer.is_human_readable() {
            let text = String::deserialize(deserializer)?;
            return Self::from_text(&text).ok_or_else(|| D::Error::custom("a hash must have 64 hexadecimal digits"));
        }
        let bytes = deserialize_bytes(deserializer)?;
        let hash = bytes
            .try_into()
            .map_err(|_| D::Error::custom("a hash must have 32 bytes"))?;
        Ok(Self(hash))
    }
}

/// The kind of data that a file's content hash refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Layout {
    /// The file is a single chunk.
    Whole,
    /// The file consists of several chunks, which are listed in a separate chunk. The hash is that of the list. Each
    /// file content has exactly one list, so the hash still identifies the content.
    Listed,
}

/// A file's modification time, as the file system reported it. No decision depends on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Modified {
    /// Seconds since 1970, UTC.
    pub seconds: i64,
    /// The fractional part, in nanoseconds.
    pub nanoseconds: u32,
}

/// A regular file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// The hash that identifies the content.
    pub content: ContentHash,
    /// Whether the hash refers to a single chunk or to a chunk list.
    pub layout: Layout,
    /// The size in bytes.
    pub size: u64,
    /// Permission bits.
    pub mode: u32,
    /// The modification time.
    #[serde(default)]
    pub modified: Modified,
}

/// The target of a symbolic link, as raw bytes. It is relative and must stay inside the tree.
#[derive(Clone, PartialEq, Eq)]
pub struct LinkTarget(Arc<[u8]>);

impl LinkTarget {
    /// Creates a target without validating it. Whether it stays inside the tree depends on the link's location; see
    /// [`Self::stays_inside`].
    pub fn new(bytes: impl AsRef<[u8]>) -> Self {
        Self(bytes.as_ref().into())
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns whether the target, resolved from the link at `link`, is inside the tree. The check is purely lexical:
    /// it does not follow components that are themselves links, each of which is checked separately.
    pub fn stays_inside(&self, link: &FilePath) -> bool {
        if self.0.is_empty() || self.0[0] == b'/' || self.0.contains(&0) || self.0.len() > super::MAX_PATH_BYTES {
            return false;
        }
        let mut depth = link.ancestors().count();
        for component in self.0.split(|byte| *byte == b'/') {
            match component {
                b"" | b"." => {}
                b".." if depth == 0 => return false,
                b".." => depth -= 1,
                _ => depth += 1,
            }
        }
        true
    }
}

impl fmt::Display for LinkTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape(&self.0))
    }
}

impl fmt::Debug for LinkTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", escape(&self.0))
    }
}

impl Serialize for LinkTarget {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize_bytes(&self.0, serializer)
    }
}

impl<'de> Deserialize<'de> for LinkTarget {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_bytes(deserializer).map(Self::new)
    }
}

/// The file, directory or symbolic link at a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// A regular file.
    File(FileEntry),
    /// A directory, which may be empty.
    Directory {
        /// Permission bits.
        mode: u32,
    },
    /// A symbolic link whose target is inside the tree.
    Symlink { target: LinkTarget },
}

impl Entry {
    /// Returns the file entry if this is a regular file.
    pub fn file(&self) -> Option<&FileEntry> {
        match self {
            Self::File(file) => Some(file),
            _ => None,
        }
    }

    pub fn is_directory(&self) -> bool {
        matches!(self, Self::Directory { .. })
    }
}
