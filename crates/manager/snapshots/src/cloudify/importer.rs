//! Resolves a snapshot into the rows and files of this manager. The modules for the kinds of objects add their steps to
//! [`Importer`].
//!
//! The steps enforce every key and reference of the database, so that an import that resolves can also be stored.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use conclave_secrets::Secrets;
use serde::Serialize;

use super::credentials::{Keys, PlainSecrets};
use super::files::Files;
use super::model::{ImportedLabel, ImportedOwnership, ImportedVisibility};
use super::source::{Format, Source};
use super::spool::{self, Spool};
use super::{DEFAULT_TENANT, ImportReport, Result, dump, invalid_object, objects};
use crate::SnapshotError;
use crate::archive::DATABASE_DIR;

pub(super) const DUPLICATE: &str = "An object is left out because an earlier one has the same name";
pub(super) const ORPHAN: &str = "An object is left out because the snapshot lacks the object that it belongs to";
pub(super) const BROKEN_REFERENCE: &str = "An object loses its reference to an object that the snapshot lacks";

/// The tenant and the name of a resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) tenant: String,
    pub(super) id: String,
}

impl Key {
    pub(super) fn new(tenant: &str, id: &str) -> Self {
        Self {
            tenant: tenant.to_owned(),
            id: id.to_owned(),
        }
    }

    pub(super) fn describe(&self, noun: &str) -> String {
        format!("{noun} {} of tenant {}", self.id, self.tenant)
    }
}

/// The names of the imported resources of one kind.
#[derive(Default)]
pub(super) struct Index {
    keys: HashSet<Key>,
    /// The tenant of each global resource.
    global: HashMap<String, String>,
}

impl Index {
    /// Returns false if the tenant already has a resource with this name.
    pub(super) fn insert(&mut self, owner: &ImportedOwnership, id: &str) -> bool {
        let is_new = self.keys.insert(Key::new(&owner.tenant_name, id));
        if is_new && owner.visibility == ImportedVisibility::Global {
            self.global.insert(id.to_owned(), owner.tenant_name.clone());
        }
        is_new
    }

    /// Returns the resource that `tenant` sees under a name.
    pub(super) fn find(&self, tenant: &str, id: &str) -> Option<Key> {
        let own = self.keys.get(&Key::new(tenant, id)).cloned();
        own.or_else(|| Some(Key::new(self.global.get(id)?, id)))
    }

    /// Resolves a reference from an object of `tenant`. `target_tenant` receives the tenant of the result.
    pub(super) fn resolve(&self, tenant: &str, id: &str, target_tenant: &mut Option<String>) -> Option<Key> {
        let found = self.find(target_tenant.as_deref().unwrap_or(tenant), id);
        *target_tenant = found.as_ref().map(|key| key.tenant.clone());
        found
    }

    /// Works like [`Self::resolve`] for an optional reference. Returns false if its target is missing.
    pub(super) fn resolve_optional(&self, tenant: &str, id: Option<&str>, target_tenant: &mut Option<String>) -> bool {
        let Some(id) = id else {
            *target_tenant = None;
            return true;
        };
        self.resolve(tenant, id, target_tenant).is_some()
    }
}

/// The file that [`conclave_store::Store::database_import_cloudify`] reads: `COPY` lines with a kind and a JSON object.
pub(super) struct RowFile {
    pub(super) path: PathBuf,
    writer: BufWriter<File>,
}

impl RowFile {
    fn create(path: PathBuf) -> Result<Self> {
        let file = File::create(&path).map_err(SnapshotError::system("create", &path))?;
        Ok(Self {
            path,
            writer: BufWriter::new(file),
        })
    }

    pub(super) fn write(&mut self, kind: &str, row: &impl Serialize) -> Result<()> {
        let json = serde_json::to_string(row).map_err(|reason| invalid_object(kind, reason))?;
        let escaped = json.replace('\\', "\\\\");
        writeln!(self.writer, "{kind}\t{escaped}").map_err(SnapshotError::system("write", &self.path))
    }

    fn flush(&mut self) -> Result<()> {
        self.writer.flush().map_err(SnapshotError::system("write", &self.path))
    }
}

/// A resolved snapshot.
pub(crate) struct Import {
    pub(crate) report: ImportReport,
    pub(crate) files: Files,
    pub(super) rows: RowFile,
    /// The rows that still need this cluster's encryption key.
    pub(super) secrets: PlainSecrets,
}

impl Import {
    /// Resolves the snapshot in `unpacked`, whose files it moves or deletes. The results are in `work_dir`.
    pub(crate) fn resolve(unpacked: &Path, work_dir: &Path) -> Result<Self> {
        let source = Source::read(unpacked)?;
        let spool_dir = tempfile::tempdir_in(work_dir).map_err(SnapshotError::system("use", work_dir))?;
        let mut spool = Spool::new(spool_dir.path());
        let mut report = ImportReport::default();
        match source.format {
            Format::Dump => dump::read(unpacked, &mut spool)?,
            Format::Json => objects::read(unpacked, &mut spool, &mut report)?,
        }
        spool.finish(&mut report)?;
        for omission in source.format.omissions() {
            report.add_general_note(omission);
        }
        let importer = Importer {
            source,
            spool,
            report,
            keys: Keys::read(unpacked)?,
            files: Files::new(unpacked, work_dir)?,
            rows: RowFile::create(work_dir.join(DATABASE_DIR))?,
            secrets: PlainSecrets::default(),
            tenants: HashSet::from([DEFAULT_TENANT.to_owned()]),
        };
        importer.run()
    }

    /// Adds the secrets to the rows, and returns the path of the complete file.
    pub(crate) async fn finish_rows(&mut self, secrets: &Secrets) -> Result<PathBuf> {
        let plain = std::mem::take(&mut self.secrets);
        plain.write_encrypted(secrets, &mut self.rows).await?;
        self.rows.flush()?;
        Ok(self.rows.path.clone())
    }
}

pub(super) struct Importer {
    pub(super) source: Source,
    pub(super) spool: Spool,
    pub(super) keys: Keys,
    pub(super) report: ImportReport,
    pub(super) files: Files,
    pub(super) secrets: PlainSecrets,
    pub(super) tenants: HashSet<String>,
    rows: RowFile,
}

impl Importer {
    fn run(mut self) -> Result<Import> {
        self.import_accounts()?;
        self.import_secrets()?;
        self.import_plugins()?;
        self.import_filters("blueprints_filters")?;
        self.import_filters("deployments_filters")?;
        let sites = self.import_sites()?;
        let blueprints = self.import_blueprints()?;
        self.distribute_plugin_files()?;
        let deployments = self.import_deployments(&blueprints, &sites)?;
        self.check_plugin_file_owners(&deployments)?;
        self.import_topologies(&deployments)?;
        self.import_dependencies(&deployments)?;
        let groups = self.import_deployment_groups(&blueprints, &deployments)?;
        self.import_schedules(&deployments)?;
        self.import_history(&deployments, &groups)?;
        self.files.finish(&mut self.report)?;
        self.report_left_out();
        self.rows.flush()?;
        Ok(Import {
            report: self.report,
            files: self.files,
            rows: self.rows,
            secrets: self.secrets,
        })
    }

    /// Counts an object as imported.
    pub(super) fn count(&mut self, kind: &str) {
        *self.report.imported.entry(kind.to_owned()).or_default() += 1;
    }

    pub(super) fn write(&mut self, kind: &str, row: &impl Serialize) -> Result<()> {
        self.count(kind);
        self.rows.write(kind, row)
    }

    /// Returns the key of a resource, or fails if its tenant does not exist.
    pub(super) fn key(&self, noun: &str, owner: &ImportedOwnership, id: &str) -> Result<Key> {
        let key = Key::new(&owner.tenant_name, id);
        if !self.tenants.contains(&key.tenant) {
            return Err(invalid_object(key.describe(noun), "the snapshot lacks its tenant"));
        }
        Ok(key)
    }

    /// Adds a resource to an index and returns its key. A duplicate is reported instead.
    pub(super) fn register(
        &mut self,
        index: &mut Index,
        noun: &str,
        owner: &ImportedOwnership,
        id: &str,
    ) -> Result<Option<Key>> {
        let key = self.key(noun, owner, id)?;
        if !index.insert(owner, id) {
            self.report.add_problem(DUPLICATE, key.describe(noun));
            return Ok(None);
        }
        Ok(Some(key))
    }

    /// Reads a dump's table of labels.
    pub(super) fn read_labels(&self, kind: &'static str) -> Result<LabelTable> {
        let mut labels: HashMap<Key, Vec<ImportedLabel>> = HashMap::new();
        for label in self.spool.read::<ImportedLabel>(kind)? {
            let label = label?;
            labels
                .entry(Key::new(&label.tenant_name, &label.of))
                .or_default()
                .push(label);
        }
        Ok(LabelTable { kind, labels })
    }

    /// Moves a resource's labels from the table to `target`.
    pub(super) fn attach_labels(&mut self, table: &mut LabelTable, key: &Key, target: &mut Vec<ImportedLabel>) {
        for label in table.labels.remove(key).unwrap_or_default() {
            self.count(table.kind);
            target.push(label);
        }
    }

    /// Counts every object that no step has imported.
    fn report_left_out(&mut self) {
        for (kind, total) in self.spool.counts() {
            let imported = self.report.imported.get(kind).copied().unwrap_or(0);
            if total <= imported {
                continue;
            }
            self.report.left_out.insert(kind.clone(), total - imported);
            let reason = match kind.as_str() {
                "agents" => "Cloudify's agents are left out: `cfy agents install` installs Conclave's agent",
                "permissions" => "Changes to the permissions of roles are left out: roles get the default permissions",
                "tokens" => "API tokens are left out: create new ones",
                "deployment_labels_dependencies" => "Conclave derives the parents of deployments from their labels",
                _ if spool::is_read(kind) => continue,
                _ => "Conclave does not import these kinds of records",
            };
            self.report.add_note(reason, kind.replace('_', " "));
        }
    }
}

/// The labels of one kind of resource.
pub(super) struct LabelTable {
    kind: &'static str,
    labels: HashMap<Key, Vec<ImportedLabel>>,
}
