//! House rules as checks: the direction of dependencies, who may name what, the size of files, and links.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};
use cargo_metadata::{DependencyKind, MetadataCommand};

use crate::{links, shared_build};

/// Longer files have grown a second job.
const LINES_MAX: usize = 800;

/// A floor of the house: what a package may use follows from the folder that it lies in (docs/architecture.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Floor {
    Base,
    Cluster,
    Language,
    Manager,
    Programs,
}

impl Floor {
    /// The floor of a package by its folder, relative to the workspace.
    fn of(folder: &str) -> Option<Self> {
        let (first, rest) = folder.split_once('/').unwrap_or((folder, ""));
        match (first, rest.split('/').next()) {
            ("proto", _) | ("crates", Some("base")) => Some(Self::Base),
            ("cluster", _) => Some(Self::Cluster),
            ("crates", Some("language")) => Some(Self::Language),
            ("crates", Some("manager")) => Some(Self::Manager),
            ("crates", Some("programs")) | ("chaos-tests", _) => Some(Self::Programs),
            _ => None,
        }
    }

    /// Whether a package on this floor may use one on the other.
    fn may_use(self, other: Self) -> bool {
        match self {
            Self::Base => other == Self::Base,
            Self::Cluster | Self::Language => other == self || other == Self::Base,
            Self::Manager => other != Self::Programs,
            Self::Programs => true,
        }
    }
}

/// Libraries that one package alone may name.
const SOLE_USERS: &[(&str, &[&str])] = &[
    ("openraft", &["consensus"]),
    ("lapin", &["messaging"]),
    ("amq-protocol-tcp", &["messaging"]),
    ("rustls", &["net"]),
    ("rcgen", &["net"]),
    ("deadpool-postgres", &["store"]),
    ("saphyr-parser", &["yaml"]),
    ("object_store", &["backup"]),
];
/// Pure packages name no runtime, no sockets, no files.
const PURE: &[&str] = &[
    "catalog",
    "blueprint",
    "policies",
    "promql",
    "schedules",
    "workflow",
    "yaml",
];
const IMPURE_LIBRARIES: &[&str] = &["tokio", "tonic", "hyper", "nix"];

/// One TLS stack with one provider: two in one program make "which one is the default" a panic at run time.
const BANNED: &[&str] = &["aws-lc-sys", "openssl-sys", "native-tls"];

pub(crate) fn run() -> Result<()> {
    let metadata = MetadataCommand::new().no_deps().exec().context("run cargo metadata")?;
    let mut floors = BTreeMap::new();
    let mut faults = Vec::new();
    for package in &metadata.packages {
        let folder = package.manifest_path.parent().context("a manifest has a folder")?;
        let within = folder.strip_prefix(&metadata.workspace_root).unwrap_or(folder);
        match Floor::of(within.as_str()) {
            Some(floor) => drop(floors.insert(package.name.as_str(), floor)),
            None => faults.push(format!("{within}: packages lie on a floor of crates/, or in cluster/")),
        }
    }
    for package in &metadata.packages {
        let normal = package
            .dependencies
            .iter()
            .filter(|one| one.kind == DependencyKind::Normal);
        faults.extend(normal.filter_map(|dependency| judge(&package.name, &dependency.name, &floors)));
        let folder = package.manifest_path.parent().context("a manifest has a folder")?;
        check_files(folder.as_std_path(), &mut faults)?;
    }
    faults.extend(links::check(metadata.workspace_root.as_std_path())?);
    faults.extend(shared_build::check()?);
    let locked = MetadataCommand::new()
        .exec()
        .context("run cargo metadata with dependencies")?;
    let is_banned = |name: &str| BANNED.contains(&name);
    let banned = locked.packages.iter().filter(|package| is_banned(&package.name));
    faults.extend(banned.map(|package| format!("{} is in the tree: `cargo tree -i {0}` shows why", package.name)));
    for fault in &faults {
        eprintln!("tidy: {fault}");
    }
    if faults.is_empty() {
        Ok(())
    } else {
        bail!("{} house rules are broken", faults.len())
    }
}

fn short(package: &str) -> &str {
    package.strip_prefix("conclave-").unwrap_or(package)
}

fn judge(package: &str, dependency: &str, floors: &BTreeMap<&str, Floor>) -> Option<String> {
    let name = short(package);
    if let (Some(own), Some(other)) = (floors.get(package), floors.get(dependency)) {
        let text = || format!("{name} ({own:?}) may not use {} ({other:?})", short(dependency));
        return (!own.may_use(*other)).then(text);
    }
    if PURE.contains(&name) && IMPURE_LIBRARIES.contains(&dependency) {
        return Some(format!("{name} is pure and names {dependency}"));
    }
    let (_, users) = SOLE_USERS.iter().find(|(library, _)| *library == dependency)?;
    (!users.contains(&name)).then(|| format!("{name} names {dependency}, which is for {} alone", users.join(", ")))
}

fn check_files(folder: &Path, faults: &mut Vec<String>) -> Result<()> {
    for entry in std::fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            check_files(&path, faults)?;
            continue;
        }
        if path.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let lines = text.lines().count();
        if lines > LINES_MAX {
            faults.push(format!("{} has {lines} lines, more than {LINES_MAX}", path.display()));
        }
        if !text.starts_with("//!") {
            faults.push(format!(
                "{} does not say what it is for (`//!` on its first line)",
                path.display()
            ));
        }
    }
    Ok(())
}
