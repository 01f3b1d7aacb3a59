//! Generates the test files. Their content is random, so it cannot be deduplicated or compressed.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rand::RngCore;

/// Number of files in a set.
pub const SET_FILES: usize = 1000;
const SET_FILE_BYTES: usize = 4 << 10;
const SMALL_BYTES: usize = 100;
const BLOCK_BYTES: usize = 1 << 20;

/// The directory in which test files are prepared.
pub struct StagingArea {
    dir: PathBuf,
    /// Size of a large file.
    pub large_bytes: u64,
}

/// Returns random bytes.
pub fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut buffer = vec![0; bytes];
    rand::rng().fill_bytes(&mut buffer);
    buffer
}

/// Returns random content for a small file.
pub fn small_content() -> Vec<u8> {
    random_bytes(SMALL_BYTES)
}

impl StagingArea {
    /// Creates an empty staging directory.
    pub fn new(dir: &Path, large_bytes: u64) -> Result<Self> {
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        Ok(Self {
            dir: dir.to_owned(),
            large_bytes,
        })
    }

    /// Returns the path of a staged file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Creates a file with the given content.
    pub fn create_file(&self, name: &str, content: &[u8]) -> Result<PathBuf> {
        let path = self.path(name);
        std::fs::write(&path, content).with_context(|| format!("write {}", path.display()))?;
        Ok(path)
    }

    /// Creates a directory with a set of random files. Returns their names and contents.
    pub fn create_set(&self, name: &str) -> Result<Vec<(String, Vec<u8>)>> {
        let dir = self.path(name);
        std::fs::create_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
        let mut files = Vec::new();
        for number in 0..SET_FILES {
            let file = format!("{number:04}");
            let content = random_bytes(SET_FILE_BYTES);
            std::fs::write(dir.join(&file), &content).with_context(|| format!("write {file} of {name}"))?;
            files.push((file, content));
        }
        // The files are flushed now so that writeback does not affect the trial.
        nix::unistd::syncfs(File::open(&dir)?)?;
        Ok(files)
    }

    /// Creates a large file with random content.
    pub fn create_large(&self, name: &str) -> Result<PathBuf> {
        let path = self.path(name);
        let mut file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        let mut left = self.large_bytes;
        while left > 0 {
            let block = left.min(BLOCK_BYTES as u64);
            file.write_all(&random_bytes(usize::try_from(block)?))?;
            left -= block;
        }
        // The file is flushed now so that writeback does not affect the trial.
        file.sync_all()?;
        Ok(path)
    }

    /// Inserts one byte in the middle of a staged file.
    pub fn insert(&self, name: &str) -> Result<()> {
        let path = self.path(name);
        let mut content = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        let middle = content.len() / 2;
        content.insert(middle, rand::random());
        let mut file = File::create(&path)?;
        file.write_all(&content)?;
        Ok(file.sync_all()?)
    }

    /// Creates a copy that can be renamed into a replicated tree, and flushes it to disk.
    pub fn copy(&self, source: &Path) -> Result<PathBuf> {
        let path = self.path("copy");
        std::fs::copy(source, &path).with_context(|| format!("copy {}", source.display()))?;
        File::open(&path)?.sync_all()?;
        Ok(path)
    }
}

/// Returns an error if the two files differ.
pub fn ensure_same_content(one: &Path, other: &Path) -> Result<()> {
    let open = |path: &Path| File::open(path).with_context(|| format!("open {}", path.display()));
    let mut first = open(one)?;
    let mut second = open(other)?;
    let expected = first.metadata()?.len();
    let found = second.metadata()?.len();
    ensure!(
        found == expected,
        "{} has {found} bytes instead of {expected}",
        other.display()
    );
    let mut left = vec![0; BLOCK_BYTES];
    let mut right = vec![0; BLOCK_BYTES];
    loop {
        let read = first.read(&mut left)?;
        if read == 0 {
            return Ok(());
        }
        second.read_exact(&mut right[..read])?;
        ensure!(
            left[..read] == right[..read],
            "{} has different content",
            other.display()
        );
    }
}
