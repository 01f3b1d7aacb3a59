//! Checks the project's conventions: dependency layers, restricted libraries, package descriptions, file sizes,
//! line widths, links and the tests of guarantees.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};
use cargo_metadata::{DependencyKind, MetadataCommand};

use crate::{guarantees, links, shared_build};

/// Maximum length of a source file. A longer file usually has more than one responsibility.
const MAX_FILE_LINES: usize = 800;
/// Maximum number of characters in a line. rustfmt has the same limit, but skips comments, strings and many macros.
const MAX_LINE_WIDTH: usize = 120;
/// The page whose code map must mention every package in `crates/manager`.
const ARCHITECTURE_PAGE: &str = "docs/development/architecture.md";
const CODE_MAP_HEADING: &str = "## Code map";
/// Directories with Rust files that belong to no package of this workspace.
const OTHER_SOURCE_DIRS: &[&str] = &["fuzz/src", "fuzz/fuzz_targets"];

/// An architectural layer. A package's directory determines its layer, and so what it may depend on
/// (docs/development/architecture.md).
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
    let root = metadata.workspace_root.as_std_path();
    let architecture_file = metadata.workspace_root.join(ARCHITECTURE_PAGE);
    let architecture =
        std::fs::read_to_string(&architecture_file).with_context(|| format!("read {architecture_file}"))?;
    let code_map = code_map(&architecture)?;
    let mut layers = BTreeMap::new();
    let mut violations = Vec::new();
    for package in &metadata.packages {
        let dir = package
            .manifest_path
            .parent()
            .context("the manifest path has no parent directory")?;
        let relative_dir = dir.strip_prefix(&metadata.workspace_root).unwrap_or(dir);
        let description = package.description.as_deref();
        violations.extend(check_description(relative_dir.as_str(), description));
        violations.extend(check_code_map(relative_dir.as_str(), code_map));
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
        check_files(root, dir.as_std_path(), &mut violations)?;
    }
    for dir in OTHER_SOURCE_DIRS {
        check_files(root, &root.join(dir), &mut violations)?;
    }
    violations.extend(links::check(root)?);
    violations.extend(guarantees::check(root)?);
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

/// Checks that the package in `dir` has a description.
fn check_description(dir: &str, description: Option<&str>) -> Option<String> {
    let is_missing = description.is_none_or(|text| text.trim().is_empty());
    is_missing.then(|| format!("{dir}/Cargo.toml: the package has no description; add one to [package]"))
}

/// Returns the section of the architecture page that contains the code map.
fn code_map(architecture: &str) -> Result<&str> {
    let (_, rest) = architecture
        .split_once(CODE_MAP_HEADING)
        .with_context(|| format!("{ARCHITECTURE_PAGE} has no heading \"{CODE_MAP_HEADING}\""))?;
    let end = rest.find("\n## ").unwrap_or(rest.len());
    Ok(&rest[..end])
}

/// Checks that the code map mentions the package in `dir`, if that is in `crates/manager`.
fn check_code_map(dir: &str, code_map: &str) -> Option<String> {
    let name = dir.strip_prefix("crates/manager/")?;
    let is_mentioned = code_map.contains(&format!("`{name}`"));
    (!is_mentioned).then(|| format!("{dir}: the code map in {ARCHITECTURE_PAGE} does not mention `{name}`; add a row"))
}

/// Returns a violation for each line of `text` that is too wide.
fn check_line_widths(path: &Path, text: &str) -> Vec<String> {
    let file = path.display();
    let mut violations = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let number = index + 1;
        let width = line.chars().count();
        if width > MAX_LINE_WIDTH {
            violations.push(format!(
                "{file}:{number}: the line has {width} characters, more than {MAX_LINE_WIDTH}"
            ));
        }
    }
    violations
}

fn check_files(root: &Path, dir: &Path, violations: &mut Vec<String>) -> Result<()> {
    for entry in std::fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            check_files(root, &path, violations)?;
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
        violations.extend(check_line_widths(&path, &text));
        // The clone itself may be below a directory named `src`.
        let in_workspace = path.strip_prefix(root)?;
        if in_workspace.components().any(|part| part.as_os_str() == "src") {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_line_is_reported_with_its_file_and_number() {
        let text = format!("{}\n{}\n", "a".repeat(120), "a".repeat(121));
        assert_eq!(
            check_line_widths(Path::new("src/lib.rs"), &text),
            ["src/lib.rs:2: the line has 121 characters, more than 120"]
        );
    }

    #[test]
    fn line_width_counts_characters_and_ignores_the_line_ending() {
        let text = format!("{}\r\n", "é".repeat(120));
        assert!(check_line_widths(Path::new("src/lib.rs"), &text).is_empty());
    }

    #[test]
    fn missing_or_blank_description_is_rejected() {
        assert_eq!(check_description("proto", Some("Protocol definitions")), None);
        for description in [None, Some(""), Some(" ")] {
            let violation = check_description("proto", description).unwrap();
            assert!(violation.starts_with("proto/Cargo.toml: "), "{violation}");
        }
    }

    #[test]
    fn manager_package_needs_its_exact_name_in_the_code_map() {
        let map = "| `agent-manager` | Installs each agent |";
        assert_eq!(check_code_map("crates/manager/agent-manager", map), None);
        let violation = check_code_map("crates/manager/agent", map).unwrap();
        assert!(violation.contains("does not mention `agent`"), "{violation}");
        assert_eq!(check_code_map("crates/base/net", map), None);
    }

    #[test]
    fn code_map_excludes_the_other_sections() {
        let page = "`rest`\n## Code map\n`store`\n## Invariants\n`auth`\n";
        assert_eq!(code_map(page).unwrap(), "\n`store`");
        assert!(code_map("## Invariants\n").is_err());
    }
}
