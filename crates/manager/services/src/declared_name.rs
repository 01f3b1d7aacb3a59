//! Computes how a deployment update changes the display name. The name follows the blueprint if the current version
//! derives it, and no user has given it.

use conclave_model::Deployment;
use conclave_store::{DeploymentInfo, GivenValues, Rename};
use serde_json::Value;

use crate::deployment_factory::{derived_name, evaluate_public_fields};
use crate::deployment_groups::has_placeholders;
use crate::deployment_updates::Version;
use crate::{Result, Session};

pub(crate) async fn change(
    service: &Session,
    deployment: &Deployment,
    given: &GivenValues,
    [old, new]: [&Version; 2],
) -> Result<Option<Rename>> {
    let current = &deployment.display_name;
    if given.display_name.as_ref() == Some(current) {
        return Ok(None);
    }
    // Another release or Cloudify has not recorded the names that users gave, so only a comparison can tell.
    match evaluate(service, &old.info, &old.metadata.deployment_settings.display_name).await {
        Ok(derived) if derived == *current => {}
        Err(error) if error.status >= 500 => return Err(error),
        Ok(_) | Err(_) => return Ok(None),
    }
    let declared = &new.metadata.deployment_settings.display_name;
    // Only the creation of a group's member can fill a template.
    if !deployment.deployment_groups.is_empty() && declared.as_str().is_some_and(has_placeholders) {
        return Ok(None);
    }
    let name = evaluate(service, &new.info, declared).await?;
    Ok((name != *current).then(|| Rename {
        from: current.clone(),
        to: name,
    }))
}

async fn evaluate(service: &Session, info: &DeploymentInfo, declared: &Value) -> Result<String> {
    let evaluated = evaluate_public_fields(service, &service.reader()?, info, declared.clone()).await?;
    derived_name(&info.id, evaluated.as_str().map(str::to_owned))
}
