//! List filters that refer to stored resources: saved filters, deployment groups and dependencies.

use conclave_model::{Dependency, Deployment, DeploymentGroup};
use conclave_services::rules::SearchTarget;
use conclave_services::{Result, rules};
use conclave_store::{ListQuery, Resource, Store};

/// A list filter that refers to a stored resource by ID.
pub(crate) enum StoredFilter {
    /// Matches the rules of a saved filter.
    Filter(&'static SearchTarget, String),
    /// Matches the members of a deployment group.
    Group(String),
    /// Matches the deployments that a deployment depends on.
    DependenciesOf(String),
}

impl StoredFilter {
    /// Parses a list parameter. Returns `None` if it is not one of these filters.
    pub(crate) fn parse(resource: Resource, parameter: &str, id: &str) -> Option<Self> {
        let id = id.to_owned();
        match parameter {
            "_filter_id" if resource == Resource::BLUEPRINTS => Some(Self::Filter(&rules::BLUEPRINTS, id)),
            "_filter_id" if resource == Resource::DEPLOYMENTS => Some(Self::Filter(&rules::DEPLOYMENTS, id)),
            "_group_id" | "deployment_group_id" if resource == Resource::DEPLOYMENTS => Some(Self::Group(id)),
            "_dependencies_of" if resource == Resource::DEPLOYMENTS => Some(Self::DependenciesOf(id)),
            _ => None,
        }
    }

    pub(crate) async fn apply(&self, store: &Store, query: &mut ListQuery) -> Result<()> {
        let mut restrict_to = |field: &str, values: Vec<String>| query.equal.push((field.to_owned(), values));
        match self {
            Self::Filter(subject, id) => subject.apply_filter(store, id, query).await?,
            Self::Group(id) => {
                let group: DeploymentGroup = store.get(&query.scope, id).await?;
                restrict_to("id", group.deployment_ids.into_iter().map(|id| id.0).collect());
                restrict_to("tenant_name", vec![group.owner.tenant_name.0]);
            }
            Self::DependenciesOf(id) => {
                store.get::<Deployment>(&query.scope, id).await?;
                let dependencies = ListQuery::all(query.scope.clone()).with("source_deployment_id", id);
                let dependencies = store.find::<Dependency>(&dependencies).await?.into_iter();
                restrict_to(
                    "id",
                    dependencies
                        .filter_map(|dependency| Some(dependency.target_deployment_id?.0))
                        .collect(),
                );
            }
        }
        Ok(())
    }
}
