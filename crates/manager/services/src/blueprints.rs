//! Reads, changes and deletes stored blueprints.

use conclave_archive::ArchiveKind;
use conclave_blueprint::Plan;
use conclave_filesync::{Expected, FileReader};
use conclave_model::{Blueprint, BlueprintId, BlueprintState, ErrorCode, Force, UpdateBlueprint};
use conclave_store::{BlueprintChange, ResourceWithFiles, StoreError};

use crate::labels::Labels;
use crate::{Error, Result, Session};

pub(crate) fn invalid_blueprint(id: &str) -> Error {
    let message = format!("blueprint {id} is invalid: correct it and upload it again");
    Error::new(ErrorCode::InvalidBlueprint, message)
}

pub(crate) async fn parse_plan(id: &BlueprintId, json: String) -> Result<Plan> {
    let plan = conclave_runtime::compute(move || Plan::from_json_str(&json)).await?;
    plan.map_err(|error| Error::internal(format!("the plan of blueprint {id} cannot be read: {error}")))
}

impl Session {
    /// Returns a blueprint that the caller can see and that has a plan.
    pub(crate) async fn usable_blueprint(&self, id: &str) -> Result<Blueprint> {
        let blueprint: Blueprint = self.read(id).await?;
        if blueprint.state == BlueprintState::Invalid {
            return Err(invalid_blueprint(id));
        }
        Ok(blueprint)
    }

    /// Returns the plan of a blueprint, unless its upload failed.
    pub async fn blueprint_plan(&self, blueprint: &Blueprint) -> Result<Option<Plan>> {
        match blueprint.state {
            BlueprintState::Invalid => Ok(None),
            _ => Ok(Some(self.plan(&blueprint.owner.tenant_name, &blueprint.id).await?)),
        }
    }

    /// Returns the name and the contents of the uploaded archive.
    pub async fn blueprint_archive(&self, id: BlueprintId) -> Result<(String, FileReader)> {
        let tenant = self.read::<Blueprint>(&id).await?.owner.tenant_name;
        for kind in [
            ArchiveKind::TarGz,
            ArchiveKind::Zip,
            ArchiveKind::Tar,
            ArchiveKind::TarBz2,
        ] {
            let name = format!("{id}.{}", kind.extension());
            let path = format!("uploaded-blueprints/{tenant}/{id}/{name}");
            if self.files.content_hash_hex(&path).is_some() {
                return Ok((name, self.files.open(path).await?));
            }
        }
        Err(StoreError::not_found("Blueprint", id).into())
    }

    pub async fn blueprint_update(&self, id: BlueprintId, request: UpdateBlueprint) -> Result<Blueprint> {
        let target = self.modifiable(&id).await?;
        let mut change = BlueprintChange {
            labels: None,
            description: request.description,
            visibility: self.visibility(&request.visibility)?,
            creator: self.new_owner(request.creator.as_ref()).await?,
        };
        if let Some(labels) = &request.labels {
            let current = self.read::<Blueprint>(&id).await?.labels;
            let labels = Labels::from_request(labels)?;
            let added = labels.clone().without(&current);
            self.reject_secrets_in("labels", &added.free_values(), None).await?;
            change.labels = Some(labels.replace_stored(current, self.username()));
        } else if change.description.is_none() && change.visibility.is_none() && change.creator.is_none() {
            return Err(Error::bad_request(
                "one of labels, description, creator, visibility is required",
            ));
        }
        self.store.blueprint_change(&target, &change).await?;
        self.get(id).await
    }

    /// Stores `icon.png` in the blueprint's files. An empty icon removes it.
    pub async fn blueprint_icon_set(&self, id: BlueprintId, icon: Vec<u8>) -> Result<Blueprint> {
        let target = self.modifiable(&id).await?;
        let path = format!("blueprints/{}/{id}/icon.png", target.tenant());
        if icon.is_empty() {
            self.files.remove(&path).await?;
        } else if icon.starts_with(b"\x89PNG\r\n\x1a\n") {
            self.files
                .put_file(&path, std::io::Cursor::new(icon), 0o644, None, Expected::Anything)
                .await?;
        } else {
            return Err(Error::bad_request("an icon must be a PNG file"));
        }
        self.get(id).await
    }

    pub async fn blueprint_delete(&self, id: BlueprintId, options: Force) -> Result<Blueprint> {
        let target = self.modifiable(&id).await?;
        let blueprint = self.read(&id).await?;
        self.store.blueprint_delete(&target, options.force).await?;
        let files = ResourceWithFiles::Blueprint {
            tenant: target.tenant().to_owned(),
            id: id.0,
        };
        self.remove_files_on_commit(vec![files]).await?;
        Ok(blueprint)
    }
}
