//! Creates and deletes dependencies between deployments.

use conclave_model::{
    CreateDependencies, CreateDependency, CreatedDependency, DeleteDependency, Dependency, DependencyId, DeploymentId,
    List, ReplaceDependencies,
};
use conclave_store::{DependencyWrite, NewDependency, WritableResource};
use serde_json::{Value, json};

use crate::{Error, Result, Session};

impl Session {
    pub async fn dependency_create(&self, request: CreateDependency) -> Result<Dependency> {
        let source = request.source_deployment.clone();
        let new = new_dependency(request)?;
        let is_plain = new.target_function.is_none() && new.external_source.is_none();
        let write = match is_plain {
            true => DependencyWrite::AddToExistingTargets,
            false => DependencyWrite::Add,
        };
        let id = self.store_dependencies(source, &[new], write).await?.items.remove(0).id;
        self.get(id).await
    }

    pub async fn dependencies_create(&self, request: CreateDependencies) -> Result<List<CreatedDependency>> {
        let new = new_dependencies(request.inter_deployment_dependencies)?;
        self.store_dependencies(request.source_deployment_id, &new, DependencyWrite::Add)
            .await
    }

    pub async fn dependencies_replace(
        &self,
        source: DeploymentId,
        request: ReplaceDependencies,
    ) -> Result<List<CreatedDependency>> {
        let new = new_dependencies(request.inter_deployment_dependencies)?;
        self.store_dependencies(Some(source), &new, DependencyWrite::Replace)
            .await
    }

    async fn store_dependencies(
        &self,
        source: Option<DeploymentId>,
        new: &[NewDependency],
        write: DependencyWrite,
    ) -> Result<List<CreatedDependency>> {
        // An external source is a deployment of another manager.
        let is_external = new.first().is_some_and(|first| first.external_source.is_some());
        let source = source.as_ref().filter(|_| !is_external);
        let source = self.modifiable_source(source).await?;
        if source.is_none() && !is_external && !new.is_empty() {
            return Err(Error::bad_request("the source deployment is missing"));
        }
        let free_form = |new: &NewDependency| json!([new.target_function, new.external_source, new.external_target]);
        let values: Value = new.iter().map(free_form).collect();
        match &source {
            Some(source) => self.record_sent_secrets(source.id(), &values).await?,
            None => self.reject_secrets_in("external_source", &values, None).await?,
        }
        let ids = self
            .store
            .dependencies_create(&self.writable_tenant()?, source.as_ref(), new, write)
            .await?;
        Ok(List::complete(
            ids.into_iter()
                .map(|id| CreatedDependency { id: DependencyId(id) })
                .collect(),
        ))
    }

    pub async fn dependency_delete(&self, DeleteDependency { dependency, .. }: DeleteDependency) -> Result<()> {
        let source = dependency
            .source_deployment
            .as_ref()
            .filter(|_| dependency.external_source.is_none());
        let source = self.modifiable_source(source).await?;
        let creator = &dependency.dependency_creator;
        let target = dependency.target_deployment.as_ref();
        Ok(self
            .store
            .dependency_delete(&self.writable_tenant()?, creator, source.as_ref(), target)
            .await?)
    }

    async fn modifiable_source(&self, source: Option<&DeploymentId>) -> Result<Option<WritableResource<DeploymentId>>> {
        match source {
            Some(source) => self.modifiable(source).await.map(Some),
            None => Ok(None),
        }
    }
}

fn new_dependencies(requests: Vec<CreateDependency>) -> Result<Vec<NewDependency>> {
    requests.into_iter().map(new_dependency).collect()
}

fn new_dependency(request: CreateDependency) -> Result<NewDependency> {
    let new = NewDependency {
        creator: request.dependency_creator,
        target: request.target_deployment.filter(|target| !target.trim().is_empty()),
        target_function: request.target_deployment_func,
        external_source: request.external_source,
        external_target: request.external_target,
    };
    let others = [&new.target_function, &new.external_source, &new.external_target];
    if new.target.is_none() && others.iter().all(|other| other.is_none()) {
        return Err(Error::bad_request(
            "target_deployment or target_deployment_func is missing",
        ));
    }
    Ok(new)
}
