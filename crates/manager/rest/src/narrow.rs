//! Lists that are narrowed by what is stored: filters, groups and dependencies.

use conclave_intake::rules::{self, Subject};
use conclave_store::{ListQuery, Resource, Store};
use serde_json::Value;

use crate::error::ApiError;
use crate::list::Asked;

/// Something stored that says what is listed.
pub(crate) enum Narrowing {
    /// By the rules of a filter.
    Filter(&'static Subject, String),
    /// To the members of a group of deployments.
    Group(String),
    /// To what a deployment uses.
    UsedBy(String),
}

impl Narrowing {
    /// What a parameter of a list names.
    pub(crate) fn read(resource: Resource, parameter: &str, id: &str) -> Option<Self> {
        let id = id.to_owned();
        match parameter {
            "_filter_id" if resource == Resource::BLUEPRINTS => Some(Self::Filter(&rules::BLUEPRINTS, id)),
            "_filter_id" if resource == Resource::DEPLOYMENTS => Some(Self::Filter(&rules::DEPLOYMENTS, id)),
            "_group_id" | "deployment_group_id" if resource == Resource::DEPLOYMENTS => Some(Self::Group(id)),
            "_dependencies_of" if resource == Resource::DEPLOYMENTS => Some(Self::UsedBy(id)),
            _ => None,
        }
    }

    pub(crate) async fn apply(&self, store: &Store, query: &mut ListQuery) -> Result<(), ApiError> {
        let mut among = |field: &str, values: Vec<String>| query.equal.push((field.to_owned(), values));
        match self {
            Self::Filter(subject, id) => subject.filter(store, id, query).await?,
            Self::Group(id) => {
                let group = store.one(Resource::DEPLOYMENT_GROUPS, &query.scope, id).await?;
                let members = group["deployment_ids"].as_array().into_iter().flatten();
                among("id", members.filter_map(text).collect());
                among("tenant_name", text(&group["tenant_name"]).into_iter().collect());
            }
            Self::UsedBy(id) => {
                store.one(Resource::DEPLOYMENTS, &query.scope, id).await?;
                let uses = ListQuery::all(query.scope.clone()).with("source_deployment_id", id);
                let uses = store.list(Resource::DEPENDENCIES, &uses).await?.items;
                let used = uses.iter().filter_map(|one| text(&one["target_deployment_id"]));
                among("id", used.collect());
            }
        }
        Ok(())
    }
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

impl Asked {
    /// What the list is asked for, with what the request names.
    pub(crate) async fn narrowed(&self, store: &Store) -> Result<ListQuery, ApiError> {
        let mut query = self.query.clone();
        for narrowing in &self.narrowings {
            narrowing.apply(store, &mut query).await?;
        }
        Ok(query)
    }
}
