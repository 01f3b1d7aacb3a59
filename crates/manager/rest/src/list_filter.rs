//! List filters that refer to stored resources: saved filters, deployment groups and dependencies.

use conclave_services::rules::{self, SearchTarget};
use conclave_store::{ListQuery, Resource, Store};
use serde_json::Value;

use crate::error::ApiError;
use crate::list::ListParams;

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

    pub(crate) async fn apply(&self, store: &Store, query: &mut ListQuery) -> Result<(), ApiError> {
        let mut restrict_to = |field: &str, values: Vec<String>| query.equal.push((field.to_owned(), values));
        match self {
            Self::Filter(subject, id) => subject.apply_filter(store, id, query).await?,
            Self::Group(id) => {
                let group = store
                    .resource_get(Resource::DEPLOYMENT_GROUPS, &query.scope, id)
                    .await?;
                let members = group["deployment_ids"].as_array().into_iter().flatten();
                restrict_to("id", members.filter_map(owned_string).collect());
                restrict_to("tenant_name", owned_string(&group["tenant_name"]).into_iter().collect());
            }
            Self::DependenciesOf(id) => {
                store.resource_get(Resource::DEPLOYMENTS, &query.scope, id).await?;
                let dependencies = ListQuery::all(query.scope.clone()).with("source_deployment_id", id);
                let dependencies = store.list(Resource::DEPENDENCIES, &dependencies).await?.items;
                let targets = dependencies
                    .iter()
                    .filter_map(|dependency| owned_string(&dependency["target_deployment_id"]));
                restrict_to("id", targets.collect());
            }
        }
        Ok(())
    }
}

fn owned_string(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

impl ListParams {
    /// Returns the list query with the stored filters applied.
    pub(crate) async fn filtered_query(&self, store: &Store) -> Result<ListQuery, ApiError> {
        let mut query = self.query.clone();
        for filter in &self.filters {
            filter.apply(store, &mut query).await?;
        }
        Ok(query)
    }
}
