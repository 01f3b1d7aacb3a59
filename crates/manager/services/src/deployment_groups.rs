//! Deployment groups, including the creation of new deployments in a group.

use std::collections::BTreeSet;

use conclave_auth::Permission;
use conclave_model::{
    ChangeGroupMembers, DeleteDeploymentGroup, Deployment, DeploymentGroup, DeploymentGroupId, DeploymentId,
    DeploymentSettings, ErrorCode, GroupIds, MemberSelection, New, NewGroupMember, PutDeploymentGroup, non_empty,
};
use conclave_store::{GroupChange, GroupMembers, ListQuery, Resource};
use uuid::Uuid;

use crate::deployment_factory::DeploymentFactory;
use crate::labels::Labels;
use crate::rules::DEPLOYMENTS;
use crate::{Error, Result, Session, on_blocking_pool};

/// Maximum number of new deployments per request, which is as many as clients send.
const NEW_DEPLOYMENTS_MAX: usize = 5000;
/// Number of deployments whose plans are kept in memory before they are written.
const BATCH_SIZE: usize = 100;
/// A batch ends earlier if its deployments take this much memory.
const BATCH_BYTES: usize = 16 << 20;
/// The length limit of the templates for IDs and display names, and of the site name that they can repeat.
const TEMPLATE_BYTES_MAX: usize = 2048;

impl Session {
    /// Creates a group, or updates the specified fields of an existing one.
    pub async fn deployment_group_put(
        &self,
        id: New<DeploymentGroupId>,
        request: PutDeploymentGroup,
    ) -> Result<DeploymentGroup> {
        check_count(&request.new_deployments)?;
        let default_inputs = request.default_inputs.values().cloned().collect();
        self.reject_secrets_in("default_inputs", &default_inputs, None).await?;
        self.authorize_string_functions("default_inputs", &request.default_inputs)?;
        let labels = request.labels.as_deref().map(Labels::from_request).transpose()?;
        if let Some(labels) = &labels {
            self.check_new_labels(labels).await?;
            self.reject_secrets_in("labels", &labels.free_values(), None).await?;
        }
        let change = GroupChange {
            visibility: self.visibility(&request.visibility)?,
            description: request.description,
            blueprint: request.blueprint_id.map(|id| id.0),
            default_inputs: (!request.default_inputs.is_empty()).then(|| request.default_inputs.into()),
            labels: labels.map(|labels| labels.created_by(self.username())),
            members: self.resolve_members(request.members).await?,
        };
        let session = self.clone();
        let write = async move {
            let former_members = session.member_ids(&id).await?;
            session
                .store
                .deployment_group_put(&session.writable_tenant()?, &id, &change)
                .await?;
            session.create_members(&id, request.new_deployments).await?;
            let group = session.read(&id).await?;
            session.note_changed_members(former_members, &group, change.labels.is_some());
            Ok(group)
        };
        on_blocking_pool(write).await
    }

    pub async fn deployment_group_members_change(
        &self,
        id: DeploymentGroupId,
        request: ChangeGroupMembers,
    ) -> Result<DeploymentGroup> {
        let target = self.modifiable(&id).await?;
        check_count(&request.add.new_deployments)?;
        let added = self.resolve_members(request.add.members).await?.unwrap_or_default();
        let removed = self.resolve_members(request.remove).await?.unwrap_or_default();
        let session = self.clone();
        let write = async move {
            let former_members = session.member_ids(&id).await?;
            session
                .store
                .deployment_group_members_change(&target, &added, &removed)
                .await?;
            session.create_members(&id, request.add.new_deployments).await?;
            let group = session.get(id).await?;
            session.note_changed_members(former_members, &group, false);
            Ok(group)
        };
        on_blocking_pool(write).await
    }

    async fn member_ids(&self, id: &DeploymentGroupId) -> Result<BTreeSet<DeploymentId>> {
        let own = ListQuery::all(self.scope()).with("tenant_name", self.tenant()?);
        let group = self.store.find::<DeploymentGroup>(&own.with("id", id)).await?.pop();
        Ok(group.into_iter().flat_map(|group| group.deployment_ids).collect())
    }

    /// Adds the deployments that have joined or left a group, or have got its labels, to the audit entry.
    fn note_changed_members(&self, former: BTreeSet<DeploymentId>, group: &DeploymentGroup, has_new_labels: bool) {
        let current = BTreeSet::from_iter(group.deployment_ids.iter().cloned());
        match has_new_labels {
            true => self.affected.add_all(Resource::DEPLOYMENTS, former.union(&current)),
            false => self
                .affected
                .add_all(Resource::DEPLOYMENTS, former.symmetric_difference(&current)),
        }
    }

    pub async fn deployment_group_delete(&self, id: DeploymentGroupId, request: DeleteDeploymentGroup) -> Result<()> {
        let target = self.modifiable(&id).await?;
        if request.delete_deployments {
            self.authorize(Permission::DeploymentDelete)?;
            let mut members = Vec::new();
            for member in self.get::<DeploymentGroup>(id).await?.deployment_ids {
                match self.modifiable(&member).await {
                    Ok(_) => members.push(member),
                    // The member is private, or another request has just deleted it.
                    Err(error) if error.code == ErrorCode::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
            self.delete_deployments(&members, &request.options).await?;
        }
        Ok(self.store.deployment_group_delete(&target).await?)
    }

    /// Returns the selected members, or `None` if the selection has no fields. A filter is resolved to the deployments
    /// that match it now.
    async fn resolve_members(&self, selection: MemberSelection) -> Result<Option<GroupMembers>> {
        let MemberSelection {
            deployment_ids,
            deployments_from_group,
            filter_id,
            filter_rules,
        } = selection;
        if deployment_ids.is_none() && deployments_from_group.is_none() && filter_id.is_none() && filter_rules.is_none()
        {
            return Ok(None);
        }
        let reader = self.reader()?;
        let mut deployments = deployment_ids.unwrap_or_default();
        let mut by_filter = ListQuery::all((&reader).into()).with("tenant_name", &reader.tenant);
        let rules = DEPLOYMENTS.parse_rules(&filter_rules.unwrap_or_default())?;
        let by_rules = ListQuery {
            rules,
            ..by_filter.clone()
        };
        if let Some(id) = filter_id {
            DEPLOYMENTS.apply_filter(&self.store, &id, &mut by_filter).await?;
        }
        for query in [by_rules, by_filter].iter().filter(|query| !query.rules.is_empty()) {
            let found = self.store.find::<Deployment>(query).await?;
            deployments.extend(found.into_iter().map(|deployment| deployment.id.0));
        }
        let of_groups = match deployments_from_group {
            Some(GroupIds::One(group)) => vec![group.into()],
            Some(GroupIds::Many(groups)) => groups.into_iter().map(DeploymentGroupId::from).collect(),
            None => Vec::new(),
        };
        Ok(Some(GroupMembers { deployments, of_groups }))
    }

    /// Creates deployments from the group's default blueprint and adds them to the group.
    ///
    /// The time grows with the number of deployments, so this must run on the blocking pool. The caller moves there
    /// before it locks the group, because the pool may be full of requests that would wait for that lock.
    async fn create_members(&self, id: &DeploymentGroupId, new: Vec<NewGroupMember>) -> Result<()> {
        if new.is_empty() {
            return Ok(());
        }
        for member in &new {
            self.authorize_string_functions("inputs", &member.settings.inputs)?;
        }
        let target = self.modifiable(id).await?;
        let group: DeploymentGroup = self.read(id).await?;
        let missing = || {
            Error::conflict(format!(
                "group {id} has no default blueprint for new deployments: set one first"
            ))
        };
        let factory = self
            .deployment_factory(group.default_blueprint_id.as_ref().ok_or_else(missing)?)
            .await?;
        let visibility = self.visibility(&group.owner.visibility.into())?.unwrap_or_default();
        let execution_group = Uuid::new_v4();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut members = new.into_iter().zip(group.creation_counter..).peekable();
        while let Some((member, number)) = members.next() {
            let (id, settings) = with_group_defaults(&group, &factory, member, number)?;
            let (deployment, bytes) = factory
                .build_deployment(&id, settings, visibility, &group.labels)
                .await?;
            batch.push(deployment);
            batch_bytes += bytes;
            if batch.len() == BATCH_SIZE || batch_bytes >= BATCH_BYTES || members.peek().is_none() {
                self.store
                    .deployment_group_extend(&target, &batch, execution_group)
                    .await?;
                for deployment in std::mem::take(&mut batch) {
                    self.confine_new_deployment(&deployment).await?;
                }
                batch_bytes = 0;
            }
        }
        Ok(())
    }
}

fn check_count(new: &[NewGroupMember]) -> Result<()> {
    if new.len() > NEW_DEPLOYMENTS_MAX {
        return Err(Error::bad_request(format!(
            "new_deployments: a list of at most {NEW_DEPLOYMENTS_MAX} objects is expected"
        )));
    }
    Ok(())
}

/// The parts of a member's ID or name that are replaced when the group creates it.
const PLACEHOLDERS: [&str; 5] = ["{uuid}", "{count}", "{group_id}", "{blueprint_id}", "{site_name}"];

pub(crate) fn has_placeholders(text: &str) -> bool {
    PLACEHOLDERS.iter().any(|placeholder| text.contains(placeholder))
}

/// Returns the ID and the complete settings of a new deployment in a group.
fn with_group_defaults(
    group: &DeploymentGroup,
    factory: &DeploymentFactory,
    member: NewGroupMember,
    number: i64,
) -> Result<(New<DeploymentId>, DeploymentSettings)> {
    let mut settings = member.settings;
    let unique = Uuid::new_v4().to_string();
    let count = number.to_string();
    let site = settings.site_name.clone().unwrap_or_default();
    let fill = |template: String| {
        if template.len().max(site.len()) > TEMPLATE_BYTES_MAX {
            return Err(Error::bad_request(format!(
                "new_deployments: an id, display_name or site_name exceeds the limit of {TEMPLATE_BYTES_MAX} bytes"
            )));
        }
        let values = [&*unique, &*count, &*group.id, factory.blueprint(), &*site];
        let replacements = PLACEHOLDERS.iter().zip(values);
        Ok(replacements.fold(template, |text, (name, value)| text.replace(name, value)))
    };
    let declared = factory.declared_settings();
    let template = match (non_empty(member.id), declared.id_template) {
        (None, Some(template)) if !template.contains("{uuid}") && !template.contains("{count}") => {
            return Err(Error::conflict(format!(
                "id_template of blueprint {}: {template} would give all deployments the same ID; it must contain \
                 {{uuid}} or {{count}}",
                factory.blueprint()
            )));
        }
        (requested, declared) => requested.or(declared).unwrap_or_else(|| "{group_id}-{uuid}".into()),
    };
    let defaults = group.default_inputs.as_object().cloned().unwrap_or_default();
    settings.inputs = defaults.into_iter().chain(settings.inputs).collect();
    // A filled template counts as a given name, because an update could not generate it again.
    let name_template = declared.display_name.as_str().filter(|name| has_placeholders(name));
    settings.display_name = non_empty(settings.display_name)
        .or(name_template.map(str::to_owned))
        .map(fill)
        .transpose()?;
    Ok((New::parse(fill(template)?)?, settings))
}
