//! Inputs whose values name something, such as another deployment: it is looked for among what the user sees, as `/searches` would.

use conclave_blueprint::{Class, Fault};
use conclave_executor::{DeploymentData, Named, Section};
use conclave_store::{ListQuery, Operator, Part, Reader, Resource, Rule};
use serde_json::{Map, Value};

use crate::Intake;
use crate::error::IntakeError;
use crate::rules::{self, Wanted};

/// Refuses a value that names nothing, or nothing that meets its constraints.
pub(crate) async fn check(intake: &Intake, reader: &Reader, named: &[Named]) -> Result<(), IntakeError> {
    for named in named {
        if !is_there(intake, reader, named).await? {
            let mut message = format!(
                "An input of type '{}' has the value {}, but no such resource exists",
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

async fn is_there(intake: &Intake, reader: &Reader, named: &Named) -> Result<bool, IntakeError> {
    let (subject, field) = match named.kind.as_str() {
        "blueprint_id" => (&rules::BLUEPRINTS, "id"),
        "deployment_id" => (&rules::DEPLOYMENTS, "id"),
        "secret_key" => (&rules::SECRETS, "key"),
        "node_id" => (&rules::NODES, "id"),
        "node_type" => (&rules::NODE_TYPES, "type"),
        "node_instance" => (&rules::NODE_INSTANCES, "id"),
        "operation_name" => (&rules::OPERATION_NAMES, "operation_name"),
        "scaling_group" => {
            let groups = parts(intake, reader, &Part::ScalingGroups, &named.constraints).await?;
            return Ok(groups.iter().any(|group| group["name"] == named.value));
        }
        _ => return is_capability(intake, reader, named).await,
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
        subject.filter(&intake.store, &id, &mut query).await?;
    }
    Ok(intake.store.list_texts(subject.resource(), &query).await?.total > 0)
}

/// What the deployment holds that the constraints name, by the names that they allow.
async fn parts(
    intake: &Intake,
    reader: &Reader,
    part: &Part,
    constraints: &Map<String, Value>,
) -> Result<Vec<Value>, IntakeError> {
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
    Ok(intake
        .store
        .parts(Resource::DEPLOYMENTS, part, &names, &query)
        .await?
        .items)
}

/// Here `name_pattern` is about the capability's name, and `valid_values` about its value.
async fn is_capability(intake: &Intake, reader: &Reader, named: &Named) -> Result<bool, IntakeError> {
    let mut constraints = named.constraints.clone();
    if let Some(Value::Array(valid)) = constraints.shift_remove("valid_values")
        && !valid.contains(&named.value)
    {
        return Ok(false);
    }
    let Some(found) = parts(intake, reader, &Part::Capabilities, &constraints).await?.pop() else {
        return Ok(false);
    };
    let deployment = found["deployment_id"].as_str().unwrap_or_default();
    let data = DeploymentData::load(&intake.store, &intake.secrets, reader.clone(), deployment).await?;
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
