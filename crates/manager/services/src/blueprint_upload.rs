//! Validates and stores uploaded blueprints.

use std::path::{Path, PathBuf};

use conclave_archive::ArchiveKind;
use conclave_model::stored::{self, PlanMetadata};
use conclave_model::{
    Blueprint, BlueprintId, BlueprintState, ErrorCode, Execution, New, UploadBlueprint, UploadExecution, non_empty,
};
use conclave_runtime::{TempWorkDir, clock, compute};
use conclave_store::{Masked, NewBlueprint, ResourceWithFiles, TenantScope, request_transaction};
use conclave_types::{EventKind, EventRecord, ExecutionId};
use serde_json::Value;
use uuid::Uuid;

use crate::blueprint_parser::{INVALID_PREFIX, ParsePurpose, ParsedBlueprint, unpack_blueprint};
use crate::labels::Labels;
use crate::parse_job::Findings;
use crate::staging::{StagedFiles, already_exists_error};
use crate::{Error, Result, Session, on_blocking_pool};

/// The files of a valid upload.
struct Unpacked {
    kind: ArchiveKind,
    /// Root directory of the unpacked files.
    root: PathBuf,
    /// The temporary directory that contains `root`.
    work_dir: TempWorkDir,
    /// The uploaded plugins that the blueprint uses.
    plugins: Vec<Uuid>,
}

/// An upload that has been parsed but not stored.
struct ParsedUpload {
    new: NewBlueprint,
    /// `None` if the blueprint is invalid.
    unpacked: Option<Unpacked>,
    log: Vec<Masked<EventRecord>>,
}

/// Converts the findings to log records of the upload's execution.
#[expect(
    clippy::disallowed_methods,
    reason = "an upload has no deployment, and the parser reads no secrets"
)]
fn upload_log(execution: ExecutionId, findings: Findings) -> Vec<Masked<EventRecord>> {
    let mut log = Vec::new();
    for (level, messages) in [("warning", findings.warnings), ("info", findings.notes)] {
        for message in messages {
            let kind = EventKind::Log {
                logger: "blueprint".into(),
                level: level.into(),
            };
            log.push(Masked::unchecked(EventRecord {
                message,
                ..EventRecord::new(Uuid::now_v7(), execution, kind, clock::now())
            }));
        }
    }
    log
}

impl Session {
    /// Checks that an upload may use this ID, so that a request can be rejected before the client sends the archive.
    pub async fn blueprint_check_id(&self, id: &New<BlueprintId>) -> Result<()> {
        if self.store.blueprint_exists(self.tenant()?, id).await? {
            return Err(already_exists_error(self.tenant()?, id));
        }
        Ok(())
    }

    /// Validates a blueprint as an upload does. It stores only an execution, and only if `is_recorded` is set.
    pub async fn blueprint_validate(
        &self,
        id: &New<BlueprintId>,
        options: UploadBlueprint,
        archive: &Path,
        is_recorded: bool,
    ) -> Result<Option<Blueprint>> {
        let ParsedUpload { new, unpacked, log } = self.parse_upload(id, options, archive).await?;
        compute(move || drop(unpacked)).await?;
        if !is_recorded {
            return Ok(None);
        }
        self.store.blueprint_validation_record(&new).await?;
        self.store.upload_log_insert(&new.tenant, &log).await?;
        let execution: Execution = self
            .store
            .get(&TenantScope::All, &new.upload_execution.to_string())
            .await?;
        Ok(Some(Blueprint {
            id: new.id,
            owner: execution.owner.clone(),
            created_at: execution.created_at,
            updated_at: execution.created_at,
            main_file_name: Some(new.main_file_name),
            description: new.description,
            state: if new.plan.is_ok() {
                BlueprintState::Validating
            } else {
                BlueprintState::Invalid
            },
            error: new.plan.err(),
            error_traceback: None,
            is_hidden: false,
            labels: new.labels,
            requirements: Value::Null,
            upload_execution: UploadExecution::Exists(execution.into()),
            plan: None,
        }))
    }

    /// Parses, replicates and stores a blueprint. `archive` must be in the work directory, and is moved. Also returns
    /// whether the log of the upload has findings.
    pub async fn blueprint_upload(
        &self,
        id: &New<BlueprintId>,
        options: UploadBlueprint,
        archive: &Path,
    ) -> Result<(Blueprint, bool)> {
        let ParsedUpload { new, unpacked, log } = self.parse_upload(id, options, archive).await?;
        let has_findings = !log.is_empty();
        let Some(Unpacked {
            kind,
            root,
            work_dir,
            plugins,
        }) = unpacked
        else {
            self.store.blueprint_create(&new).await?;
            self.store.upload_log_insert(&new.tenant, &log).await?;
            return Ok((self.read(id).await?, has_findings));
        };
        let archive_dir = work_dir.path().join("archive");
        std::fs::create_dir(&archive_dir)?;
        std::fs::rename(archive, archive_dir.join(format!("{}.{}", new.id, kind.extension())))?;
        self.check_storage_quota(vec![root.clone(), archive_dir.clone()])
            .await?;
        let resource = ResourceWithFiles::Blueprint {
            tenant: new.tenant.name().clone(),
            id: new.id.to_string(),
        };
        self.remove_files_unless_created(resource).await?;
        let staged = StagedFiles::stage(self, new.tenant.name(), id, root, archive_dir).await?;
        let store = self.store.clone();
        let digest = staged.archive_digest(&self.files);
        let create = async move {
            store.plugins_lock(&new.tenant, &plugins).await?;
            store.blueprint_create(&new).await?;
            store.upload_log_insert(&new.tenant, &log).await?;
            if let Some(digest) = digest {
                store.blueprint_digest_set(&new.tenant, &new.id, &digest).await?;
            }
            Ok(())
        };
        let created = on_blocking_pool(create).await;
        if let Err(error) = created {
            staged.roll_back(&self.files).await;
            return Err(error);
        }
        let files = self.files.clone();
        let finalize = async move {
            if let Err(error) = staged.commit(&files).await {
                tracing::error!(%error, "failed to restore a blueprint's files after a concurrent upload");
            }
            drop(work_dir);
        };
        request_transaction::after_commit(finalize).await;
        Ok((self.read(id).await?, has_findings))
    }

    /// Returns the row to store and the files. An invalid blueprint is an error, unless the upload is asynchronous: it
    /// then has a row with the reason, and no files.
    async fn parse_upload(&self, id: &BlueprintId, options: UploadBlueprint, archive: &Path) -> Result<ParsedUpload> {
        if options.skip_execution {
            return Err(Error::bad_request(
                "skip_execution is not supported: this manager parses every uploaded blueprint",
            ));
        }
        let reader = self.reader()?;
        let visibility = self.visibility(&options.visibility)?;
        let mut labels = Labels::from_request(&options.labels)?;
        self.reject_secrets_in("labels", &labels.free_values(), None).await?;
        let main_file_name = non_empty(options.application_file_name).unwrap_or_else(|| "blueprint.yaml".into());
        let work_dir = self.create_work_dir()?;
        let archive = archive.to_owned();
        let dir = work_dir.path().join("unpacked");
        let (kind, root) = unpack_blueprint(&reader.tenant, archive, dir).await?;
        let validated = Box::pin(self.validate_directory(&root, &main_file_name, ParsePurpose::Upload)).await;
        let (parsed, findings) = validated.unwrap_or_else(|error| (Err(error), Findings::default()));
        let metadata: PlanMetadata = parsed
            .as_ref()
            .map(|parsed| stored::read(&parsed.plan))
            .unwrap_or_default();
        let (plan, unpacked) = match parsed {
            Ok(ParsedBlueprint { plan, plugins }) => {
                labels = labels.with_declared(&metadata.blueprint_labels)?;
                let unpacked = Unpacked {
                    kind,
                    root,
                    work_dir,
                    plugins,
                };
                (Ok(plan), Some(unpacked))
            }
            Err(error) if options.async_upload && error.code == ErrorCode::InvalidBlueprint => (
                Err(error.message.trim_start_matches(INVALID_PREFIX).replace('\0', "<NUL>")),
                None,
            ),
            Err(error) => return Err(error),
        };
        let new = NewBlueprint {
            tenant: self.writable_tenant()?,
            id: id.to_owned(),
            visibility: visibility.unwrap_or_default(),
            main_file_name,
            description: metadata.description,
            plan,
            labels: labels.created_by(&reader.user),
            upload_execution: ExecutionId(Uuid::new_v4()),
        };
        let log = upload_log(new.upload_execution, findings);
        Ok(ParsedUpload { new, unpacked, log })
    }
}
