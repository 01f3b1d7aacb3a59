//! Checks the project's conventions: dependency layers, restricted libraries, file sizes and links.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};
use cargo_metadata::{DependencyKind, MetadataCommand};

use crate::{links, shared_build};

/// Maximum length of a source file. A longer file usually has more than one responsibility.
const MAX_FILE_LINES: usize = 800;

/// An architectural layer. A package's directory determines its layer, and so what it may depend on
/// (docs/architecture.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layer {
    Base,
    Cluster,
    Language,
    Manager,
    Programs,
}

impl Layer {
    /// Returns the layer of the package in the given directory, which is relative to the workspace root.
    fn from_dir(dir: &str) -> Option<Self> {
        let (first, rest) = dir.split_once('/').unwrap_or((dir, ""));
        match (first, rest.split('/').next()) {
            ("proto", _) | ("crates", Some("base")) => Some(Self::Base),
            ("cluster", _) => Some(Self::Cluster),
            ("crates", Some("language")) => Some(Self::Language),
            ("crates", Some("manager")) => Some(Self::Manager),
            ("crates", Some("programs")) | ("chaos-tests", _) => Some(Self::Programs),
            _ => None,
        }
    }

    /// Returns whether a package in this layer may depend on one in `other`.
    fn may_depend_on(self, other: Self) -> bool {
        match self {
            Self::Base => other == Self::Base,
            Self::Cluster | Self::Language => other == self || other == Self::Base,
            Self::Manager => other != Self::Programs,
            Self::Programs => true,
        }
    }
}

/// Libraries that only the listed packages may depend on.
const RESTRICTED_LIBRARIES: &[(&str, &[&str])] = &[
    ("openraft", &["consensus"]),
    ("lapin", &["messaging"]),
    ("amq-protocol-tcp", &["messaging"]),
    ("rustls", &["net"]),
    ("rcgen", &["net"]),
    ("deadpool-postgres", &["store"]),
    ("saphyr-parser", &["yaml"]),
    ("object_store", &["backup"]),
];
/// Packages that must not depend on an async runtime, networking or file system libraries.
const PURE_PACKAGES: &[&str] = &[
    "cluster-state",
    "blueprint",
    "policies",
    "promql",
    "schedules",
    "status",
    "workflow",
    "yaml",
];
const IMPURE_LIBRARIES: &[&str] = &["tokio", "tonic", "hyper", "nix"];

/// Alternative TLS stacks and crypto providers. With two providers in one executable, selecting the default panics at
/// run time.
const BANNED_LIBRARIES: &[&str] = &["aws-lc-sys", "openssl-sys", "native-tls"];

pub(crate) fn run() -> Result<()> {
    let metadata = MetadataCommand::new().no_deps().exec().context("run cargo metadata")?;
    let mut layers = BTreeMap::new();
    let mut violations = Vec::new();
    for package in &metadata.packages {
        let dir = package
            .manifest_path
            .parent()
            .context("the manifest path has no parent directory")?;
        let relative_dir = dir.strip_prefix(&metadata.workspace_root).unwrap_or(dir);
        match Layer::from_dir(relative_dir.as_str()) {
            Some(layer) => drop(layers.insert(package.name.as_str(), layer)),
            None => violations.push(format!(
                "{relative_dir}: a package must be in a layer directory of crates/, or in cluster/"
            )),
        }
    }
    for package in &metadata.packages {
        let normal = package
            .dependencies
            .iter()
            .filter(|declared| declared.kind == DependencyKind::Normal);
        violations.extend(normal.filter_map(|dependency| check_dependency(&package.name, &dependency.name, &layers)));
        let dir = package
            .manifest_path
            .parent()
            .context("the manifest path has no parent directory")?;
        check_files(dir.as_std_path(), &mut violations)?;
    }
    violations.extend(links::check(metadata.workspace_root.as_std_path())?);
    violations.extend(shared_build::check()?);
    let locked = MetadataCommand::new()
        .exec()
        .context("run cargo metadata with dependencies")?;
    let is_banned = |name: &str| BANNED_LIBRARIES.contains(&name);
    let banned = locked.packages.iter().filter(|package| is_banned(&package.name));
    violations.extend(banned.map(|package| format!("{} is in the tree: `cargo tree -i {0}` shows why", package.name)));
    for violation in &violations {
        eprintln!("tidy: {violation}");
    }
    if violations.is_empty() {
        Ok(())
    } else {
        bail!("found {} violations of the project's conventions", violations.len())
    }
}

fn short_name(package: &str) -> &str {
    package.strip_prefix("conclave-").unwrap_or(package)
}

fn check_dependency(package: &str, dependency: &str, layers: &BTreeMap<&str, Layer>) -> Option<String> {
    let name = short_name(package);
    if let (Some(own_layer), Some(other)) = (layers.get(package), layers.get(dependency)) {
        let text = || {
            format!(
                "{name} ({own_layer:?}) may not use {} ({other:?})",
                short_name(dependency)
            )
        };
        return (!own_layer.may_depend_on(*other)).then(text);
    }
    if PURE_PACKAGES.contains(&name) && IMPURE_LIBRARIES.contains(&dependency) {
        return Some(format!("{name} is a pure package but depends on {dependency}"));
    }
    let (_, users) = RESTRICTED_LIBRARIES
        .iter()
        .find(|(library, _)| *library == dependency)?;
    (!users.contains(&name)).then(|| {
        format!(
            "{name} depends on {dependency}, which only {} may use",
            users.join(", ")
        )
    })
}

fn check_files(dir: &Path, violations: &mut Vec<String>) -> Result<()> {
    for entry in std::fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            check_files(&path, violations)?;
            continue;
        }
        if path.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let lines = text.lines().count();
        if lines > MAX_FILE_LINES {
            violations.push(format!(
                "{} has {lines} lines, more than {MAX_FILE_LINES}",
                path.display()
            ));
        }
        if path.components().any(|part| part.as_os_str() == "src") {
            for line in crate::renames::forbidden(&path, &text) {
                let place = path.display();
                violations.push(format!(
                    "{place}:{line}: replace files with `conclave_runtime::durable`"
                ));
            }
            for line in crate::credentials::printable_fields(&text) {
                violations.push(format!(
                    "{}:{line}: hold a credential in `conclave_types::Credential`",
                    path.display()
                ));
            }
        }
        if !text.starts_with("//!") {
            violations.push(format!(
                "{} has no module comment (`//!` on its first line)",
                path.display()
            ));
        }
    }
    Ok(())
}
