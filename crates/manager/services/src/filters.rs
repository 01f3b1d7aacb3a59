//! Saved filters of blueprints and deployments.

use conclave_model::{Filter, FilterId, New, PutFilter};
use conclave_store::{FilterKey, NewFilter};

use crate::rules::{self, SearchTarget};
use crate::{Error, Result, Session};

/// ID prefix reserved for built-in filters.
const RESERVED_PREFIX: &str = "csys-";

fn filter_key(subject: &SearchTarget, id: &FilterId) -> Result<FilterKey> {
    Ok(FilterKey {
        filters: subject.filters()?,
        id: id.clone(),
    })
}

impl Session {
    pub async fn filter_get(&self, subject: &SearchTarget, id: FilterId) -> Result<Filter> {
        Ok(self.store.resource_get(subject.filters()?, &self.scope(), &id).await?)
    }

    pub async fn filter_create(&self, subject: &SearchTarget, id: New<FilterId>, request: PutFilter) -> Result<Filter> {
        reject_reserved(&id)?;
        let rules = subject.parse_rules(&request.filter_rules.unwrap_or_default())?;
        if rules.is_empty() {
            return Err(Error::bad_request("filter_rules are missing"));
        }
        let new = NewFilter {
            tenant: self.writable_tenant()?,
            id: FilterId::clone(&id),
            visibility: self.visibility(&request.visibility)?.unwrap_or_default(),
            rules: rules::to_json(&rules),
        };
        self.store.filter_create(subject.filters()?, &new).await?;
        self.filter_get(subject, id.into_inner()).await
    }

    /// New label rules replace the existing label rules, and new attribute rules replace the existing attribute rules.
    pub async fn filter_update(&self, subject: &SearchTarget, id: FilterId, request: PutFilter) -> Result<Filter> {
        reject_reserved(&id)?;
        let target = self.modifiable(&filter_key(subject, &id)?).await?;
        let rules = request
            .filter_rules
            .map(|rules| subject.parse_rules(&rules))
            .transpose()?;
        let visibility = self.visibility(&request.visibility)?;
        if rules.is_none() && visibility.is_none() {
            return Err(Error::bad_request("either filter_rules or visibility is required"));
        }
        let rules = rules.as_deref().map(rules::to_json);
        self.store.filter_update(&target, rules.as_ref(), visibility).await?;
        self.filter_get(subject, id).await
    }

    pub async fn filter_delete(&self, subject: &SearchTarget, id: FilterId) -> Result<()> {
        reject_reserved(&id)?;
        let target = self.modifiable(&filter_key(subject, &id)?).await?;
        Ok(self.store.filter_delete(&target).await?)
    }
}

fn reject_reserved(id: &str) -> Result<()> {
    if id.to_lowercase().starts_with(RESERVED_PREFIX) {
        let message = format!("filter_id: IDs that begin with {RESERVED_PREFIX} are reserved for built-in filters");
        return Err(Error::bad_request(message));
    }
    Ok(())
}
