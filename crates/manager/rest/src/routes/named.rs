//! Inputs whose values name something, such as another deployment: it is looked for among what the user sees, as `/searches` would.

use conclave_blueprint::{Class, Fault};
use conclave_executor::{DeploymentData, Named, Section};
use conclave_store::{ListQuery, Operator, Part, Reader, Resource, Rule};
use serde_json::{Map, Value};

use crate::error::ApiError;
use crate::narrow::Narrowing;
use crate::rules::{self, Wanted};
use crate::state::RestState;

/// Refuses a value that names nothing, or nothing that meets its constraints.
pub(super) async fn check(state: &RestState, reader: &Reader, named: &[Named]) -> Result<(), ApiError> {
    for named in named {
        if !is_there(state, reader, named).await? {
            let mut message = format!(
                "An input of type '{}' has the value {}, and there is none such",
                named.kind, named.value
            );
            if !named.constraints.is_empty() {
                message += &format!(" that meets its constraints {}", Value::from(named.constraints.clone()));
            }
            return Err(Fault::new(Class::Constraint, message, "inputs").into());
        }
    }
    Ok(())
}

async fn is_there(state: &RestState, reader: &Reader, named: &Named) -> Result<bool, ApiError> {
    let (subject, field) = match named.kind.as_str() {
        "blueprint_id" => (&rules::BLUEPRINTS, "id"),
        "deployment_id" => (&rules::DEPLOYMENTS, "id"),
        "secret_key" => (&rules::SECRETS, "key"),
        "node_id" => (&rules::NODES, "id"),
        "node_type" => (&rules::NODE_TYPES, "type"),
        "node_instance" => (&rules::NODE_INSTANCES, "id"),
        "operation_name" => (&rules::OPERATION_NAMES, "operation_name"),
        "scaling_group" => {
            let groups = parts(state, reader, &Part::ScalingGroups, &named.constraints).await?;
            return Ok(groups.iter().any(|group| group["name"] == named.value));
        }
        _ => return is_capability(state, reader, named).await,
    };
    let Some(name) = named.value.as_str() else {
        return Ok(false);
    };
    let Wanted {
        mut rules,
        filter,
        equal,
    } = subject.constraints(&named.constraints)?;
    rules.push(Rule::Field {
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
        Narrowing::Filter(subject, id).apply(&state.store, &mut query).await?;
    }
    Ok(state.store.list_texts(subject.resource(), &query).await?.total > 0)
}

/// What the deployment holds that the constraints name, by the names that they allow.
async fn parts(
    state: &RestState,
    reader: &Reader,
    part: &Part,
    constraints: &Map<String, Value>,
) -> Result<Vec<Value>, ApiError> {
    let mut wanted = rules::CAPABILITIES.constraints(constraints)?;
    let names = wanted.take_names();
    let query = ListQuery {
        equal: wanted
            .equal
            .into_iter()
            .map(|(_, ids)| ("id".to_owned(), ids))
            .collect(),
        rules: wanted.rules,
        ..ListQuery::all(reader.into())
    };
    Ok(state
        .store
        .parts(Resource::DEPLOYMENTS, part, &names, &query)
        .await?
        .items)
}

/// Here `name_pattern` is about the capability's name, and `valid_values` about its value.
async fn is_capability(state: &RestState, reader: &Reader, named: &Named) -> Result<bool, ApiError> {
    let mut constraints = named.constraints.clone();
    if let Some(Value::Array(valid)) = constraints.shift_remove("valid_values")
        && !valid.contains(&named.value)
    {
        return Ok(false);
    }
    let Some(found) = parts(state, reader, &Part::Capabilities, &constraints).await?.pop() else {
        return Ok(false);
    };
    let deployment = found["deployment_id"].as_str().unwrap_or_default();
    let data = DeploymentData::load(&state.store, &state.secrets, reader.clone(), deployment).await?;
    let values = data.section(Section::Capabilities).await?;
    let allowed = found["capabilities"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_object);
    Ok(allowed
        .flat_map(Map::keys)
        .any(|name| values.get(name) == Some(&named.value)))
}
