//! Looks up the resources that inputs and workflow parameters name, such as another deployment. The lookup covers the
//! resources that the user can see, like `/searches`.

use conclave_blueprint::{BlueprintError, ErrorClass};
use conclave_executor::Audience;
use conclave_executor::{DefinedNames, DeploymentData, InputReference, ResourceLookup, Section, StartError};
use conclave_model::{DeclaredCapabilities, Node, ScalingGroup};
use conclave_secrets::Secrets;
use conclave_store::{FilterRule, ListQuery, NestedItem, Operator, Resource, Store, StoreError, TenantUser};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::rules::SearchCriteria;
use crate::{Result, Services, rules};

/// Searches the database for the resources that values name.
pub struct StoredResources {
    pub store: Store,
    pub secrets: Secrets,
}

#[async_trait::async_trait]
impl ResourceLookup for StoredResources {
    async fn exists(&self, reader: &TenantUser, reference: &InputReference) -> Result<bool, StartError> {
        let found = resource_exists(self, reader, reference).await;
        found.map_err(|error| {
            let action = format!("failed to look up a {}", reference.kind);
            // The lookup only reads, so a secrets provider is the only other source of a temporary error.
            if error.is_transient() && !error.is_database_unavailable {
                let reason = format!("{action}: a secrets provider is unavailable");
                return StartError::Store(StoreError::ProviderUnavailable(reason));
            }
            if error.is_transient() {
                tracing::warn!(%error, "{action}");
                return StartError::Store(StoreError::Unavailable(action));
            }
            StartError::Parameters(format!("{action}: {error}"))
        })
    }
}

/// Rejects an input value if it does not refer to an existing resource that meets the input's constraints.
pub(crate) async fn check(service: &Services, reader: &TenantUser, references: &[InputReference]) -> Result<()> {
    let resources = StoredResources {
        store: service.store.clone(),
        secrets: service.secrets.clone(),
    };
    for reference in references {
        if !resource_exists(&resources, reader, reference).await? {
            let message = format!(
                "Input {} does not meet its constraints: {}",
                reference.name,
                reference.describe_missing()
            );
            return Err(
                BlueprintError::new(ErrorClass::Constraint, message, format!("inputs.{}", reference.name)).into(),
            );
        }
    }
    Ok(())
}

async fn names_in_deployment(store: &Store, reader: &TenantUser, id: &str) -> Result<DefinedNames> {
    let mut names = DefinedNames::default();
    for node in store
        .find::<Node>(&ListQuery::all(reader.into()).with("deployment_id", id))
        .await?
    {
        names.add_node(&node.id, &node.type_hierarchy, &node.operations);
    }
    Ok(names)
}

async fn resource_exists(service: &StoredResources, reader: &TenantUser, reference: &InputReference) -> Result<bool> {
    let deployment = reference.constraints.get("deployment_id").and_then(Value::as_str);
    if let ("node_type" | "operation_name", Some(id)) = (reference.kind.as_str(), deployment) {
        return Ok(names_in_deployment(&service.store, reader, id)
            .await?
            .contains(reference));
    }
    let (target, field) = match reference.kind.as_str() {
        "blueprint_id" => (&rules::BLUEPRINTS, "id"),
        "deployment_id" => (&rules::DEPLOYMENTS, "id"),
        "secret_key" => (&rules::SECRETS, "key"),
        "node_id" => (&rules::NODES, "id"),
        "node_instance" => (&rules::NODE_INSTANCES, "id"),
        "scaling_group" => {
            let groups: Vec<ScalingGroup> =
                find_nested_items(service, reader, &NestedItem::ScalingGroups, &reference.constraints).await?;
            return Ok(groups.iter().any(|group| reference.value == group.name));
        }
        _ => return capability_value_exists(service, reader, reference).await,
    };
    let Some(name) = reference.value.as_str() else {
        return Ok(false);
    };
    let SearchCriteria {
        mut rules,
        filter,
        equal,
    } = target.parse_constraints(&reference.constraints)?;
    rules.push(FilterRule::Field {
        field: field.into(),
        operator: Operator::AnyOf,
        values: vec![name.into()],
    });
    let mut query = ListQuery {
        size: Some(1),
        rules,
        equal,
        ..ListQuery::all(reader.into())
    };
    if let Some(id) = filter {
        target.apply_filter(&service.store, &id, &mut query).await?;
    }
    Ok(service.store.list_unparsed(target.resource(), &query).await?.total > 0)
}

/// Returns the nested items (capabilities or scaling groups) of the deployment that the constraints select, filtered by
/// the name constraints.
async fn find_nested_items<T: DeserializeOwned>(
    service: &StoredResources,
    reader: &TenantUser,
    kind: &NestedItem,
    constraints: &Map<String, Value>,
) -> Result<Vec<T>> {
    let mut criteria = rules::CAPABILITIES.parse_constraints(constraints)?;
    let names = criteria.take_name_rules();
    let query = ListQuery {
        equal: criteria
            .equal
            .into_iter()
            .map(|(_, ids)| ("id".to_owned(), ids))
            .collect(),
        rules: criteria.rules,
        ..ListQuery::all(reader.into())
    };
    Ok(service
        .store
        .list_nested(Resource::DEPLOYMENTS, kind, &names, &query)
        .await?
        .items)
}

/// Returns whether the value is that of a matching capability. Here `name_pattern` applies to the capability's name and
/// `valid_values` to its value.
async fn capability_value_exists(
    service: &StoredResources,
    reader: &TenantUser,
    reference: &InputReference,
) -> Result<bool> {
    let mut constraints = reference.constraints.clone();
    if let Some(Value::Array(valid)) = constraints.shift_remove("valid_values")
        && !valid.contains(&reference.value)
    {
        return Ok(false);
    }
    let Some(found) =
        find_nested_items::<DeclaredCapabilities>(service, reader, &NestedItem::Capabilities, &constraints)
            .await?
            .pop()
    else {
        return Ok(false);
    };

    let data = DeploymentData::load(
        &service.store,
        &service.secrets,
        reader.clone(),
        &found.deployment_id,
        Audience::Manager,
    )
    .await?;
    let values = data.section(Section::Capabilities).await?;
    Ok(found
        .capabilities
        .iter()
        .flat_map(Map::keys)
        .any(|name| values.get(name) == Some(&reference.value)))
}
