//! Holds a snapshot's objects in one file for each kind, so that the import can read the kinds in the order of their
//! references and needs memory only for names.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::dependencies::DerivedDependencies;
use super::{ImportReport, Object, Result, damaged, invalid_object, repair};
use crate::SnapshotError;

/// The kinds that the import reads and that belong to no tenant.
const ACCOUNT_KINDS: &str = "tenants users user_groups users_roles groups_roles users_groups permissions";
/// The other kinds that the import reads.
const TENANT_KINDS: &str = "users_tenants groups_tenants sites plugins secrets_providers secrets blueprints_filters \
    deployments_filters blueprints blueprints_labels deployments deployments_labels nodes node_instances \
    inter_deployment_dependencies deployment_groups deployment_groups_labels deployment_groups_deployments \
    execution_schedules execution_groups execution_groups_executions executions events logs";
/// The fields that the database indexes, which limits their length.
const INDEXED_FIELDS: &str = "id key name username ldap_dn workflow_id blueprint_id target_deployment_id \
    node_instance_id level package_name archive_name";
const MAX_INDEXED_BYTES: usize = 1000;
const REPAIR_NOTE: &str = "NUL characters and unpaired surrogates become U+FFFD, and NaN and Infinity become strings";

/// Returns whether the import reads the objects of a kind. It only counts the others.
pub(super) fn is_read(kind: &str) -> bool {
    let mut kinds = ACCOUNT_KINDS.split(' ').chain(TENANT_KINDS.split(' '));
    kinds.any(|known| known == kind)
}

/// Names an object that has not been decoded.
fn describe(kind: &str, object: &Value) -> String {
    let mut fields = ["username", "name", "key", "id", "execution_id"].into_iter();
    let name = fields.find_map(|field| object[field].as_str());
    let noun = kind.trim_end_matches('s').replace('_', " ");
    let subject = format!("{noun} {}", name.unwrap_or("without a name"));
    let is_account = ACCOUNT_KINDS.split(' ').any(|known| known == kind);
    match object["tenant_name"].as_str() {
        Some(tenant) if !is_account => format!("{subject} of tenant {tenant}"),
        _ => subject,
    }
}

#[derive(Default)]
struct KindFile {
    writer: Option<BufWriter<File>>,
    lines: u64,
    /// The line with the last version of each object.
    latest: HashMap<String, u64>,
    /// The lines with earlier versions.
    outdated: HashSet<u64>,
}

pub(super) struct Spool {
    dir: PathBuf,
    kinds: BTreeMap<String, KindFile>,
    dependencies: DerivedDependencies,
    repaired: Vec<String>,
}

impl Spool {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            kinds: BTreeMap::new(),
            dependencies: DerivedDependencies::default(),
            repaired: Vec::new(),
        }
    }

    /// Adds an object. It replaces an earlier one with the same `identity`.
    pub(super) fn add(&mut self, kind: &str, mut fields: Object, identity: Option<String>) -> Result<()> {
        if !kind.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(damaged(format!("{kind:?}"), "objects of a known kind are expected"));
        }
        let file = self.kinds.entry(kind.to_owned()).or_default();
        let earlier = identity.and_then(|identity| file.latest.insert(identity, file.lines));
        file.outdated.extend(earlier);
        file.lines += 1;
        if !is_read(kind) {
            return Ok(());
        }
        fields.retain(|_, value| !value.is_null());
        let mut is_repaired = false;
        for (name, value) in &mut fields {
            // The value of a secret is stored encrypted, so it may contain anything.
            let is_encrypted = kind == "secrets" && name == "value";
            is_repaired |= !is_encrypted && repair::replace_nul(value);
        }
        let object = Value::Object(fields);
        if is_repaired {
            self.repaired.push(describe(kind, &object));
        }
        let is_too_long = |field: &&str| {
            object[*field]
                .as_str()
                .is_some_and(|text| text.len() > MAX_INDEXED_BYTES)
        };
        if let Some(field) = INDEXED_FIELDS.split(' ').find(is_too_long) {
            let reason = format!("{field} is longer than {MAX_INDEXED_BYTES} bytes");
            return Err(invalid_object(describe(kind, &object), reason));
        }
        self.dependencies.observe(kind, &object);
        let path = self.dir.join(kind);
        let writer = match file.writer.take() {
            Some(writer) => writer,
            None => BufWriter::new(File::create(&path).map_err(SnapshotError::system("create", &path))?),
        };
        let writer = file.writer.insert(writer);
        writeln!(writer, "{object}").map_err(SnapshotError::system("write", &path))
    }

    /// Adds the derived objects, and makes all objects readable.
    pub(super) fn finish(&mut self, report: &mut ImportReport) -> Result<()> {
        for dependency in std::mem::take(&mut self.dependencies).finish() {
            if let Value::Object(fields) = dependency {
                self.add("inter_deployment_dependencies", fields, None)?;
            }
        }
        for subject in self.repaired.drain(..) {
            report.add_note(REPAIR_NOTE, subject);
        }
        for writer in self.kinds.values_mut().filter_map(|file| file.writer.as_mut()) {
            writer.flush().map_err(SnapshotError::system("write", &self.dir))?;
        }
        Ok(())
    }

    /// Returns the number of objects of each kind.
    pub(super) fn counts(&self) -> impl Iterator<Item = (&String, u64)> {
        let files = self.kinds.iter();
        files.map(|(kind, file)| (kind, file.lines - file.outdated.len() as u64))
    }

    /// Decodes the objects of a kind. An error names the object and the field.
    pub(super) fn read<T: DeserializeOwned>(
        &self,
        kind: &'static str,
    ) -> Result<impl Iterator<Item = Result<T>> + use<T>> {
        let path = self.dir.join(kind);
        let mut lines = None;
        let mut outdated = HashSet::new();
        if let Some(file) = self.kinds.get(kind) {
            let opened = File::open(&path).map_err(SnapshotError::system("read", &path))?;
            lines = Some(BufReader::new(opened).lines());
            outdated.clone_from(&file.outdated);
        }
        let numbered = (0_u64..).zip(lines.into_iter().flatten());
        let current = numbered.filter(move |(number, _)| !outdated.contains(number));
        Ok(current.map(move |(_, line)| decode(kind, &line.map_err(SnapshotError::system("read", &path))?)))
    }
}

fn decode<T: DeserializeOwned>(kind: &str, line: &str) -> Result<T> {
    let object: Value = serde_json::from_str(line).map_err(|reason| damaged(kind, reason))?;
    let subject = describe(kind, &object);
    serde_path_to_error::deserialize(object).map_err(|reason| invalid_object(subject, reason))
}
