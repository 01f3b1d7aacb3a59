//! Extracts symbolic and hard links. Every copy that replaces a link counts against the limits like an entry of the
//! archive, so links cannot multiply its size.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::unpack::Extractor;
use crate::{ArchiveError, single_dir};

const POINTS_OUTSIDE: &str = "the link points outside the archive";
const FORMS_LOOP: &str = "the link forms a loop";
/// Linux's `ELOOP`, for which `ErrorKind` has no stable variant.
const TOO_MANY_LINKS: i32 = 40;

/// The treatment of an archive's symbolic links.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Symlinks {
    Keep,
    Dereference,
}

fn rejected(name: &str, reason: &'static str) -> ArchiveError {
    ArchiveError::Rejected(name.to_owned(), reason.into())
}

fn system_error(path: &Path) -> impl Fn(std::io::Error) -> ArchiveError {
    |source| ArchiveError::System {
        path: path.to_owned(),
        source,
    }
}

/// The state of replacing one symbolic link with a copy.
struct LinkCopy {
    /// The link's name in the archive.
    name: String,
    /// The canonical path of the directory that contains the link.
    parent: PathBuf,
    /// The canonical paths of the directories whose copies are unfinished.
    open_dirs: Vec<PathBuf>,
}

impl Extractor<'_> {
    pub(crate) fn symlink(&mut self, name: &str, path: &Path, link: &Path) -> Result<(), ArchiveError> {
        let outside = || rejected(name, POINTS_OUTSIDE);
        if link.to_str().is_none() {
            return Err(rejected(name, "the link's target is not valid UTF-8"));
        }
        let parent_dir = path.parent().unwrap_or(self.root);
        let mut depth = parent_dir
            .strip_prefix(self.root)
            .map_err(|_| outside())?
            .components()
            .count();
        // The target is normalized so that `..` appears only at its start. After another symbolic link, `..` would
        // resolve to a different location than the one checked here.
        let mut normalized = PathBuf::new();
        for component in link.components() {
            match component {
                Component::Normal(component) => normalized.push(component),
                Component::CurDir => {}
                Component::ParentDir if normalized.file_name().is_some() => drop(normalized.pop()),
                Component::ParentDir => {
                    depth = depth.checked_sub(1).ok_or_else(outside)?;
                    normalized.push(component);
                }
                _ => return Err(outside()),
            }
        }
        if normalized.as_os_str().is_empty() {
            normalized.push(".");
        }
        self.create_dir(parent_dir)?;
        symlink(normalized, path).map_err(system_error(path))?;
        self.symlinks.push(path.to_owned());
        Ok(())
    }

    /// Copies an earlier entry. A real hard link would let a later entry of the same name overwrite both files.
    pub(crate) fn hard_link(&mut self, name: &str, path: &Path, target: &str) -> Result<(), ArchiveError> {
        let source = self.confined_path(target).map_err(|_| rejected(name, POINTS_OUTSIDE))?;
        let is_symlink = source.is_symlink();
        if !is_symlink && !source.is_file() {
            return Err(rejected(
                name,
                "the hard link's target is not an earlier file of the archive",
            ));
        }
        // `tar` stores a file that it was given twice as a link to itself.
        if source == path {
            return Ok(());
        }
        if is_symlink {
            let link = source.read_link().map_err(system_error(&source))?;
            return self.symlink(name, path, &link);
        }
        self.copy_file(&source, path)
    }

    fn copy_file(&mut self, source: &Path, destination: &Path) -> Result<(), ArchiveError> {
        let mut file = File::open(source).map_err(system_error(source))?;
        let mode = file.metadata().map_err(system_error(source))?.permissions().mode();
        self.file(destination, mode, &mut file)
    }

    /// Replaces each symbolic link with a copy of its target, and removes the links that have no target.
    pub(crate) fn dereference_symlinks(&mut self) -> Result<(), ArchiveError> {
        let top_dir = single_dir(self.root).unwrap_or_else(|| self.root.to_owned());
        let mut staging = self.root.join(".link-copy");
        while staging.symlink_metadata().is_ok() {
            staging.as_mut_os_string().push("_");
        }
        for link in std::mem::take(&mut self.symlinks) {
            if link.is_symlink() {
                self.dereference(&link, &top_dir, &staging)?;
            }
        }
        Ok(())
    }

    /// Builds the copy at `staging`, because other links in the target may lead through this link.
    fn dereference(&mut self, link: &Path, top_dir: &Path, staging: &Path) -> Result<(), ArchiveError> {
        let name = link.strip_prefix(self.root).unwrap_or(link).to_string_lossy();
        let parent = link.parent().unwrap_or(self.root);
        let target = link.read_link().map_err(system_error(link))?;
        let has_target = resolve(link, &name)?.is_some();
        if !has_target && !lexical_target(parent, &target).starts_with(top_dir) {
            return Err(rejected(&name, POINTS_OUTSIDE));
        }
        let mut copy = LinkCopy {
            name: name.into_owned(),
            parent: parent.canonicalize().map_err(system_error(parent))?,
            open_dirs: Vec::new(),
        };
        self.copy_dereferenced(link, staging, &mut copy)?;
        std::fs::remove_file(link).map_err(system_error(link))?;
        if has_target {
            std::fs::rename(staging, link).map_err(system_error(link))?;
        }
        Ok(())
    }

    fn copy_dereferenced(
        &mut self,
        source: &Path,
        destination: &Path,
        copy: &mut LinkCopy,
    ) -> Result<(), ArchiveError> {
        let Some(source) = resolve(source, &copy.name)? else {
            return Ok(());
        };
        if !source.is_dir() {
            return self.copy_file(&source, destination);
        }
        if copy.parent.starts_with(&source) || copy.open_dirs.contains(&source) {
            return Err(rejected(&copy.name, FORMS_LOOP));
        }
        self.create_dir(destination)?;
        let mut names = Vec::new();
        for entry in source.read_dir().map_err(system_error(&source))? {
            names.push(entry.map_err(system_error(&source))?.file_name());
        }
        copy.open_dirs.push(source.clone());
        for name in names {
            self.count_entry()?;
            self.copy_dereferenced(&source.join(&name), &destination.join(&name), copy)?;
        }
        copy.open_dirs.pop();
        Ok(())
    }
}

/// Returns the canonical path, or `None` if a link on the way has no target. `name` is the entry to blame for a loop.
fn resolve(path: &Path, name: &str) -> Result<Option<PathBuf>, ArchiveError> {
    match path.canonicalize() {
        Ok(resolved) => Ok(Some(resolved)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) if error.raw_os_error() == Some(TOO_MANY_LINKS) => Err(rejected(name, FORMS_LOOP)),
        Err(error) => Err(system_error(path)(error)),
    }
}

/// Returns the path that a link in `dir` names, without following other links.
fn lexical_target(dir: &Path, target: &Path) -> PathBuf {
    let mut path = dir.to_owned();
    for component in target.components() {
        if component == Component::ParentDir {
            path.pop();
        } else {
            path.push(component);
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tar::EntryType::{self, Link, Regular, Symlink};

    use super::*;
    use crate::{Limits, unpack_dereferenced};

    /// Builds a tar from each entry's type, name, and content or target.
    fn tar(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for &(kind, name, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(0o755);
            if kind == Regular {
                header.set_size(text.len() as u64);
                builder.append_data(&mut header, name, text.as_bytes()).unwrap();
            } else {
                header.set_size(0);
                builder.append_link(&mut header, name, text).unwrap();
            }
        }
        builder.into_inner().unwrap()
    }

    /// Returns a directory whose `out` has the archive's files.
    fn unpack(archive: &[u8], limits: &Limits) -> Result<tempfile::TempDir, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("archive");
        std::fs::write(&file, archive).unwrap();
        unpack_dereferenced(&file, &dir.path().join("out"), limits).map_err(|error| error.to_string())?;
        Ok(dir)
    }

    fn assert_is_script(path: &Path) {
        let metadata = path.symlink_metadata().unwrap();
        assert!(metadata.is_file(), "{}", path.display());
        assert_eq!(metadata.permissions().mode() & 0o777, 0o755);
        assert_eq!(std::fs::read_to_string(path).unwrap(), "echo");
    }

    #[test]
    fn links_in_a_tar_become_copies() {
        let archive = tar(&[
            (Symlink, "bp/chain.sh", "soft.sh"),
            (Symlink, "bp/soft.sh", "lib/real.sh"),
            (Symlink, "bp/scripts", "lib"),
            (Symlink, "bp/lib/through.sh", "../scripts/real.sh"),
            (Symlink, "bp/lib/dangling", "nothing"),
            (Regular, "bp/lib/real.sh", "echo"),
            (Link, "bp/lib/real.sh", "bp/lib/real.sh"),
            (Link, "bp/hard.sh", "./bp/lib/real.sh"),
            (Link, "bp/both.sh", "bp/soft.sh"),
        ]);
        let dir = unpack(&archive, &Limits::default()).unwrap();
        let root = single_dir(&dir.path().join("out")).unwrap();
        for name in [
            "chain",
            "soft",
            "hard",
            "both",
            "lib/real",
            "scripts/real",
            "scripts/through",
        ] {
            assert_is_script(&root.join(format!("{name}.sh")));
        }
        assert!(!root.join("scripts").is_symlink() && !root.join("lib/dangling").is_symlink());
    }

    #[test]
    fn a_symlink_in_a_zip_becomes_a_copy() {
        let options = zip::write::SimpleFileOptions::default().unix_permissions(0o755);
        let mut writer = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
        writer.add_symlink("soft.sh", "real.sh", options).unwrap();
        writer.start_file("real.sh", options).unwrap();
        writer.write_all(b"echo").unwrap();
        let dir = unpack(&writer.finish().unwrap().into_inner(), &Limits::default()).unwrap();
        assert_is_script(&dir.path().join("out/soft.sh"));
    }

    #[test]
    fn loops_and_links_that_leave_the_archive_are_rejected_by_name() {
        let cases: [(&[_], &str); 8] = [
            (&[(Symlink, "bp/a", "b"), (Symlink, "bp/b", "a")], FORMS_LOOP),
            (&[(Symlink, "bp/a", ".")], FORMS_LOOP),
            (&[(Symlink, "bp/a", "x"), (Symlink, "bp/x/y", "../x")], FORMS_LOOP),
            (&[(Symlink, "bp/a", "../shared/x.sh")], POINTS_OUTSIDE),
            (&[(Symlink, "bp/a", "../../archive")], POINTS_OUTSIDE),
            (&[(Link, "bp/a", "../archive")], POINTS_OUTSIDE),
            (&[(Link, "bp/a", "/archive")], POINTS_OUTSIDE),
            (&[(Link, "bp/a", "bp/later")], "not an earlier file"),
        ];
        for (entries, reason) in cases {
            let error = unpack(&tar(entries), &Limits::default()).unwrap_err();
            assert!(error.contains("\"bp/a\"") && error.contains(reason), "{error}");
        }
    }

    #[test]
    fn copies_count_against_the_limits() {
        let limits = Limits {
            entries: 5,
            bytes: 8,
            reserve: 0,
        };
        let file = (Regular, "d/a", "1234");
        for kind in [Link, Symlink] {
            let mut entries = vec![file, (kind, "b", "d/a")];
            unpack(&tar(&entries), &limits).unwrap();
            entries.push((kind, "c", "d/a"));
            assert!(unpack(&tar(&entries), &limits).unwrap_err().contains("exceed 8 bytes"));
        }
        let entries = [
            (Regular, "d/a", ""),
            (Regular, "d/b", ""),
            (Regular, "d/c", ""),
            (Symlink, "e", "d"),
        ];
        let error = unpack(&tar(&entries), &limits).unwrap_err();
        assert!(error.contains("exceed 5 entries"), "{error}");
    }
}
