//! Archive extraction with protection against path traversal and decompression bombs.

use std::borrow::Cow;
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use conclave_runtime::isolation::{JobFailed, io_error};
use serde::{Deserialize, Serialize};

use crate::ArchiveKind;
use crate::links::Symlinks;
use crate::metered::{Meter, Metered};

/// Limits on the unpacked size of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Maximum number of files, directories and links.
    pub entries: usize,
    /// Maximum total size of the unpacked files.
    pub bytes: u64,
    /// Disk space that must remain free, in bytes.
    pub reserve: u64,
}

impl Default for Limits {
    /// Returns limits that are far above the size of any real blueprint.
    fn default() -> Self {
        Self {
            entries: 20_000,
            bytes: 2 << 30,
            reserve: conclave_runtime::RESERVE_BYTES,
        }
    }
}

/// An error from unpacking an archive. No partially unpacked files remain.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum ArchiveError {
    /// The file is not in a supported format.
    #[error("the file is not an archive: expected zip, tar, tar.gz or tar.bz2")]
    UnknownFormat,
    /// The archive is corrupt.
    #[error("the archive is damaged: {0}")]
    Damaged(String),
    /// An entry escapes the target directory, forms a loop, or is not a file, directory or link.
    #[error("archive entry {0:?} was rejected: {1}")]
    Rejected(String, Cow<'static, str>),
    /// The archive exceeds a limit.
    #[error("the unpacked archive would exceed {0}")]
    TooLarge(String),
    /// A file system operation failed.
    #[error("the archive cannot be unpacked: {source}")]
    System {
        path: PathBuf,
        #[serde(with = "io_error")]
        source: std::io::Error,
    },
    /// The process that unpacks has exceeded a limit, or has failed.
    #[error("the archive cannot be unpacked: {0}")]
    Job(JobFailed),
}

impl ArchiveError {
    /// Returns whether the archive is not to blame, so that a retry may succeed.
    #[must_use]
    pub fn is_process_failure(&self) -> bool {
        matches!(self, Self::Job(JobFailed::Process(_)))
    }
}

pub(crate) fn extract(
    archive: &Path,
    into: &Path,
    limits: &Limits,
    symlinks: Symlinks,
) -> Result<ArchiveKind, ArchiveError> {
    let io_error = |source| ArchiveError::System {
        path: archive.to_owned(),
        source,
    };
    let mut file = File::open(archive).map_err(io_error)?;
    let mut start = Vec::new();
    Read::by_ref(&mut file)
        .take(512)
        .read_to_end(&mut start)
        .map_err(io_error)?;
    file.seek(SeekFrom::Start(0)).map_err(io_error)?;
    let kind = ArchiveKind::detect(&start).ok_or(ArchiveError::UnknownFormat)?;
    let free_space = std::fs::create_dir_all(into).and_then(|()| conclave_runtime::free_bytes(into));
    let system_error = |source| ArchiveError::System {
        path: into.to_owned(),
        source,
    };
    let free = free_space.map_err(system_error)?;
    let inodes = conclave_runtime::Inodes::of(into).map_err(system_error)?;
    let mut extractor = Extractor {
        root: into,
        limits,
        entries: 0,
        bytes: 0,
        symlinks: Vec::new(),
        free,
        available_inodes: inodes.map_or(u64::MAX, conclave_runtime::Inodes::available),
    };
    let reader = BufReader::new(file);
    let outcome = match kind {
        ArchiveKind::Zip => extractor.extract_zip(reader),
        ArchiveKind::Tar => extractor.extract_tar(reader),
        ArchiveKind::TarGz => extractor.extract_tar(flate2::read::MultiGzDecoder::new(reader)),
        ArchiveKind::TarBz2 => extractor.extract_tar(bzip2::read::MultiBzDecoder::new(reader)),
    };
    outcome?;
    if symlinks == Symlinks::Dereference {
        extractor.dereference_symlinks()?;
    }
    Ok(kind)
}

/// Entries that the macOS Finder adds to the archives that it creates.
const MACOS_METADATA_ENTRIES: [&str; 2] = ["__MACOSX", ".DS_Store"];

/// Returns the only entry of `dir` if that entry is a directory. Blueprint archives have a single top-level directory.
pub fn single_dir(dir: &Path) -> Option<PathBuf> {
    let entries = std::fs::read_dir(dir).ok()?.flatten();
    let is_metadata = |name: &str| MACOS_METADATA_ENTRIES.contains(&name) || name.starts_with("._");
    let mut entries = entries.filter(|entry| !is_metadata(&entry.file_name().to_string_lossy()));
    let first = entries.next()?;
    let second = entries.next();
    (second.is_none() && first.file_type().ok()?.is_dir()).then(|| first.path())
}

pub(crate) struct Extractor<'a> {
    pub(crate) root: &'a Path,
    /// The symbolic links that have been created. A later entry may have replaced one.
    pub(crate) symlinks: Vec<PathBuf>,
    limits: &'a Limits,
    /// Free disk space when extraction started, in bytes.
    free: u64,
    /// The number of entries for which the disk still has inodes.
    available_inodes: u64,
    entries: usize,
    bytes: u64,
}

/// The limit for the name and the extended attributes of one tar entry.
const MAX_HEADER_BYTES: u64 = 1 << 20;
/// The metadata that an archive may have for each permitted entry, on average.
const METADATA_BYTES_PER_ENTRY: u64 = 3 << 10;

impl Extractor<'_> {
    fn max_metadata_bytes(&self) -> u64 {
        MAX_HEADER_BYTES + METADATA_BYTES_PER_ENTRY * self.limits.entries as u64
    }

    fn extract_zip<R: Read + Seek>(&mut self, reader: R) -> Result<(), ArchiveError> {
        let damaged = |error: zip::result::ZipError| ArchiveError::Damaged(error.to_string());
        let meter = &Meter::default();
        let (archive, _) = meter.limit(self.max_metadata_bytes(), || {
            zip::ZipArchive::new(Metered { reader, meter })
        });
        let mut archive = archive.map_err(damaged)?;
        let mut has_slashes = false;
        for index in 0..archive.len() {
            has_slashes |= archive.by_index_raw(index).map_err(damaged)?.name_raw().contains(&b'/');
        }
        for index in 0..archive.len() {
            let mut entry = archive.by_index(index).map_err(damaged)?;
            let name = entry.name().map_err(damaged)?.into_owned();
            // Windows PowerShell separates directories with backslashes.
            let name = if has_slashes { name } else { name.replace('\\', "/") };
            let mode = entry.unix_mode().unwrap_or(0o644);
            let path = self.entry_path(&name)?;
            // The zip crate also treats a regular file whose name ends in a backslash as a directory.
            let is_regular_file = mode & 0o170_000 == 0o100_000;
            if (entry.is_dir() && !is_regular_file) || name.ends_with('/') {
                self.create_dir(&path)?;
            } else if mode & 0o170_000 == 0o120_000 {
                let mut link = String::new();
                Read::by_ref(&mut entry)
                    .take(4096)
                    .read_to_string(&mut link)
                    .map_err(|error| ArchiveError::Damaged(error.to_string()))?;
                self.symlink(&name, &path, Path::new(&link))?;
            } else {
                self.file(&path, mode, &mut entry)?;
            }
        }
        Ok(())
    }

    fn extract_tar<R: Read>(&mut self, reader: R) -> Result<(), ArchiveError> {
        let damaged = |error: std::io::Error| ArchiveError::Damaged(error.to_string());
        let meter = &Meter::default();
        let mut archive = tar::Archive::new(Metered { reader, meter });
        let mut entries = archive.entries().map_err(damaged)?;
        let mut budget = self.max_metadata_bytes();
        while let (Some(entry), read) = meter.limit(budget.min(MAX_HEADER_BYTES), || entries.next()) {
            budget -= read;
            let mut entry = entry.map_err(damaged)?;
            let name = entry.path().map_err(damaged)?.to_string_lossy().into_owned();
            let mode = entry.header().mode().unwrap_or(0o644);
            let path = self.entry_path(&name)?;
            match entry.header().entry_type() {
                tar::EntryType::Directory => self.create_dir(&path)?,
                tar::EntryType::Regular | tar::EntryType::Continuous | tar::EntryType::GNUSparse => {
                    self.file(&path, mode, &mut entry)?
                }
                tar::EntryType::Symlink => {
                    let link = entry.link_name().map_err(damaged)?.unwrap_or_default().into_owned();
                    self.symlink(&name, &path, &link)?;
                }
                tar::EntryType::Link => {
                    let target = entry.link_name().map_err(damaged)?.unwrap_or_default();
                    self.hard_link(&name, &path, &target.to_string_lossy())?;
                }
                tar::EntryType::XGlobalHeader | tar::EntryType::XHeader => {}
                _ => {
                    return Err(ArchiveError::Rejected(
                        name,
                        "it is not a regular file, directory or link".into(),
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the validated destination path of an entry, and counts the entry against the limit.
    fn entry_path(&mut self, name: &str) -> Result<PathBuf, ArchiveError> {
        self.count_entry()?;
        self.confined_path(name)
    }

    pub(crate) fn count_entry(&mut self) -> Result<(), ArchiveError> {
        self.entries += 1;
        if self.entries > self.limits.entries {
            return Err(ArchiveError::TooLarge(format!("{} entries", self.limits.entries)));
        }
        if self.available_inodes == 0 {
            let reason = "the disk has too few free inodes; delete some files and try again";
            return Err(ArchiveError::System {
                path: self.root.to_owned(),
                source: std::io::Error::new(std::io::ErrorKind::StorageFull, reason),
            });
        }
        self.available_inodes -= 1;
        Ok(())
    }

    /// Returns the path of an entry below the root. Only its last component may be a symbolic link.
    pub(crate) fn confined_path(&self, name: &str) -> Result<PathBuf, ArchiveError> {
        let rejected = |reason: &'static str| ArchiveError::Rejected(name.to_owned(), reason.into());
        let mut path = self.root.to_owned();
        for component in Path::new(name).components() {
            match component {
                Component::Normal(component) => path.push(component),
                Component::CurDir => {}
                _ => return Err(rejected("its path leads outside the archive")),
            }
            // The path must not follow a symbolic link that an earlier entry created.
            if path != self.root.join(name.trim_end_matches('/')) && path.is_symlink() {
                return Err(rejected("its path passes through a symbolic link"));
            }
        }
        Ok(path)
    }

    pub(crate) fn create_dir(&self, path: &Path) -> Result<(), ArchiveError> {
        std::fs::create_dir_all(path).map_err(|source| ArchiveError::System {
            path: path.to_owned(),
            source,
        })
    }

    pub(crate) fn file(&mut self, path: &Path, mode: u32, content: &mut dyn Read) -> Result<(), ArchiveError> {
        let io_error = |source| ArchiveError::System {
            path: path.to_owned(),
            source,
        };
        self.create_dir(path.parent().unwrap_or(self.root))?;
        if path.is_symlink() {
            std::fs::remove_file(path).map_err(io_error)?;
        }
        let file = std::fs::OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(path)
            .map_err(io_error)?;
        let available = self.free.saturating_sub(self.limits.reserve);
        let remaining = self.limits.bytes.min(available) - self.bytes;
        let copied = std::io::copy(
            &mut content.take(remaining + 1),
            &mut conclave_runtime::PacedWriter::new(&file),
        )
        .map_err(|error| {
            match error.raw_os_error() {
                // Decoder errors have no OS error code.
                Some(_) => io_error(error),
                None => ArchiveError::Damaged(error.to_string()),
            }
        })?;
        self.bytes += copied;
        if self.bytes > available {
            let free = self.free;
            let reserve = self.limits.reserve;
            let reason = format!(
                "the disk has {free} bytes free, of which {reserve} are reserved; free some space and try again"
            );
            return Err(io_error(std::io::Error::new(std::io::ErrorKind::StorageFull, reason)));
        }
        if copied > remaining {
            return Err(ArchiveError::TooLarge(format!("{} bytes", self.limits.bytes)));
        }
        // The owner can always write, and no other account can. The setuid, setgid and sticky bits are dropped.
        let permissions = std::fs::Permissions::from_mode((mode & 0o755) | 0o600);
        file.set_permissions(permissions).map_err(io_error)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::unpack;

    fn build_tar(entries: &[(&str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, content) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o755);
            // The name is written directly into the header, because the builder rejects malicious names.
            header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_cksum();
            builder.append(&header, content.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn unpack_bytes(bytes: &[u8], limits: &Limits) -> (tempfile::TempDir, Result<ArchiveKind, ArchiveError>) {
        let dir = tempfile::tempdir().unwrap();
        let archive = dir.path().join("archive");
        std::fs::write(&archive, bytes).unwrap();
        let outcome = unpack(&archive, &dir.path().join("out"), limits);
        (dir, outcome)
    }

    #[test]
    fn packed_directory_round_trips() {
        let source = tempfile::tempdir().unwrap();
        std::fs::create_dir(source.path().join("scripts")).unwrap();
        std::fs::write(source.path().join("scripts/a.sh"), "echo").unwrap();
        std::fs::set_permissions(
            source.path().join("scripts/a.sh"),
            std::fs::Permissions::from_mode(0o777),
        )
        .unwrap();
        let (dir, outcome) = unpack_bytes(&crate::pack_tar_gz(source.path(), "bp").unwrap(), &Limits::default());
        assert_eq!(outcome.unwrap(), ArchiveKind::TarGz);
        let top = single_dir(&dir.path().join("out")).unwrap();
        let script = top.join("scripts/a.sh");
        assert_eq!(std::fs::read_to_string(&script).unwrap(), "echo");
        let mode = script.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o755, "only the owner may write");
    }

    #[test]
    fn sparse_file_unpacks_and_counts_at_full_size() {
        let source = tempfile::tempdir().unwrap();
        File::create(source.path().join("disk"))
            .unwrap()
            .set_len(1 << 20)
            .unwrap();
        let packed = crate::pack_tar_gz(source.path(), "bp").unwrap();
        let (dir, outcome) = unpack_bytes(&packed, &Limits::default());
        outcome.unwrap();
        assert!(std::fs::read(dir.path().join("out/bp/disk")).unwrap() == vec![0; 1 << 20]);
        let small = Limits {
            bytes: 9999,
            ..Limits::default()
        };
        assert!(matches!(
            unpack_bytes(&packed, &small).1,
            Err(ArchiveError::TooLarge(_))
        ));
    }

    #[test]
    fn zip_archive_unpacks() {
        let mut writer = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
        writer
            .start_file("bp/blueprint.yaml", zip::write::SimpleFileOptions::default())
            .unwrap();
        writer.write_all(b"x: 1").unwrap();
        let (dir, outcome) = unpack_bytes(&writer.finish().unwrap().into_inner(), &Limits::default());
        assert_eq!(outcome.unwrap(), ArchiveKind::Zip);
        assert!(dir.path().join("out/bp/blueprint.yaml").exists());
    }

    #[test]
    fn single_dir_ignores_macos_metadata() {
        let (dir, outcome) = unpack_bytes(
            &build_tar(&[
                ("bed/blueprint.yaml", "x: 1"),
                ("__MACOSX/bed/._blueprint.yaml", "\0"),
                (".DS_Store", "\0"),
                ("._bed", "\0"),
            ]),
            &Limits::default(),
        );
        outcome.unwrap();
        let top = single_dir(&dir.path().join("out")).unwrap();
        assert!(top.join("blueprint.yaml").exists());
    }

    #[test]
    fn backslashes_separate_directories_in_zip_files_from_windows() {
        let unpack_zip = |name: &str| {
            let mut writer = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
            writer
                .start_file(name, zip::write::SimpleFileOptions::default())
                .unwrap();
            unpack_bytes(&writer.finish().unwrap().into_inner(), &Limits::default())
        };
        let (dir, outcome) = unpack_zip(r"shop\scripts\hello.sh");
        outcome.unwrap();
        assert!(dir.path().join("out/shop/scripts/hello.sh").is_file());
        assert!(matches!(unpack_zip(r"..\evil").1, Err(ArchiveError::Rejected(..))));
    }

    #[test]
    fn malicious_archives_are_rejected_and_cleaned_up() {
        for name in ["../evil", "/etc/evil", "a/../../evil"] {
            let (dir, outcome) = unpack_bytes(&build_tar(&[("fine", "x"), (name, "x")]), &Limits::default());
            assert!(matches!(outcome, Err(ArchiveError::Rejected(..))), "{name}");
            assert!(!dir.path().join("out").exists() && !dir.path().join("evil").exists());
        }
        let no_free_space = Limits {
            reserve: u64::MAX,
            ..Limits::default()
        };
        let (_dir, outcome) = unpack_bytes(&build_tar(&[("a", "x")]), &no_free_space);
        assert!(outcome.unwrap_err().to_string().contains("bytes free"));
        let small = Limits {
            entries: 10,
            bytes: 100,
            reserve: 0,
        };
        assert!(matches!(
            unpack_bytes(&build_tar(&[("a", &"x".repeat(101))]), &small).1,
            Err(ArchiveError::TooLarge(_))
        ));
        let many: Vec<(&str, &str)> = vec![("a", ""); 11];
        assert!(matches!(
            unpack_bytes(&build_tar(&many), &small).1,
            Err(ArchiveError::TooLarge(_))
        ));
        assert!(matches!(
            unpack_bytes(b"hello", &small).1,
            Err(ArchiveError::UnknownFormat)
        ));
        assert!(unpack_bytes(&[0x1f, 0x8b, 1, 2, 3], &small).1.is_err());
    }

    #[test]
    fn symlinks_cannot_escape_target_dir() {
        let link = |name: &str, to: &str| {
            let mut builder = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_size(0);
            builder.append_link(&mut header, name, to).unwrap();
            builder.into_inner().unwrap()
        };
        assert!(unpack_bytes(&link("a/b", "../c"), &Limits::default()).1.is_ok());
        assert!(unpack_bytes(&link("a", "/etc/passwd"), &Limits::default()).1.is_err());
        assert!(unpack_bytes(&link("a/b", "../../c"), &Limits::default()).1.is_err());
        assert!(
            unpack_bytes(&link("a/b", "c/../../../d"), &Limits::default())
                .1
                .is_err()
        );
    }

    #[test]
    fn chained_symlinks_cannot_escape_target_dir() {
        let mut builder = tar::Builder::new(Vec::new());
        let mut link = |name: &str, to: &str| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_size(0);
            builder.append_link(&mut header, name, to).unwrap();
        };
        link("a/b/top", "../..");
        // Lexically this resolves to `a/b/x`. Through the first link, it would resolve to a sibling of the target
        // directory.
        link("a/b/out", "top/../x");
        let (dir, outcome) = unpack_bytes(&builder.into_inner().unwrap(), &Limits::default());
        outcome.unwrap();
        let written = std::fs::read_link(dir.path().join("out/a/b/out")).unwrap();
        assert_eq!(written, Path::new("x"));
    }

    #[test]
    fn a_long_name_is_rejected_before_it_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let mut builder = tar::Builder::new(Vec::new());
        let name = "a".repeat(2 * MAX_HEADER_BYTES as usize);
        builder.append_data(&mut tar::Header::new_gnu(), name, &[][..]).unwrap();
        let archive = dir.path().join("archive");
        std::fs::write(&archive, builder.into_inner().unwrap()).unwrap();
        let error = unpack(&archive, &dir.path().join("into"), &Limits::default()).unwrap_err();
        assert!(error.to_string().ends_with("metadata are too large"), "{error}");
    }
}
