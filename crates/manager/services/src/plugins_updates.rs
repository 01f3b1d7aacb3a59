//! Updates the plugins of a blueprint's deployments (docs/applications/plugins.md#updating-plugins).

use std::collections::{BTreeMap, HashMap};

use conclave_auth::Permission;
use conclave_model::stored::{self, PlanPlugins};
use conclave_model::{BlueprintId, ExecutionId, PluginsUpdate, PluginsUpdateId, StartPluginsUpdate, TenantName};
use conclave_store::{BlueprintDeployment, NewPluginsUpdate, Resource, WorkKind, request_transaction};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::blueprint_parser::ParsedBlueprint;
use crate::{Error, Result, Session};

/// The deployments that a global blueprint has outside its own tenant.
#[derive(Default)]
struct OtherTenants {
    /// The tenants that are part of the update, each with the reason if their deployments cannot be updated.
    included: Vec<(TenantName, Option<String>)>,
    /// A message for each tenant that is left out.
    skipped: Vec<String>,
}

impl Session {
    /// Decides for each other tenant whether its deployments are updated to these package versions.
    async fn other_tenants(
        &self,
        deployments: &[BlueprintDeployment],
        versions: &HashMap<String, String>,
        all_tenants: bool,
    ) -> Result<OtherTenants> {
        let own_tenant = self.tenant()?;
        let mut counts = BTreeMap::<&TenantName, usize>::new();
        for deployment in deployments.iter().filter(|deployment| deployment.tenant != *own_tenant) {
            *counts.entry(&deployment.tenant).or_default() += 1;
        }
        let mut others = OtherTenants::default();
        for (tenant, count) in counts {
            let is_permitted = self
                .principal
                .authorize(Permission::PluginsUpdateCreate, Some(tenant))
                .is_ok();
            if all_tenants && is_permitted {
                let refusal = self.unusable_package(tenant, versions).await?;
                others.included.push((tenant.to_owned(), refusal));
                continue;
            }
            let remedy = match is_permitted {
                true => "repeat the update with all_tenants",
                false => "you may not update plugins there",
            };
            others.skipped.push(format!(
                "Skipping {count} deployment(s) of tenant {tenant}, so the blueprint keeps its plugins: {remedy}"
            ));
        }
        Ok(others)
    }

    /// Describes a package that the blueprint's tenant has uploaded, and that another tenant cannot use.
    async fn unusable_package(
        &self,
        tenant: &TenantName,
        versions: &HashMap<String, String>,
    ) -> Result<Option<String>> {
        let own = self.store.plugins_usable(self.tenant()?, None).await?;
        let theirs = self.store.plugins_usable(tenant, None).await?;
        let packages = own.iter().map(|plugin| &plugin.package);
        let mut needed = packages.filter(|package| versions.get(&package.name) == Some(&package.version));
        let missing = needed.find(|package| {
            let mut available = theirs.iter().map(|plugin| &plugin.package);
            !available.any(|other| other.name == package.name && other.version == package.version)
        });
        Ok(missing.map(|package| {
            format!(
                "tenant {tenant} cannot use version {} of plugin {}: make that plugin global",
                package.version, package.name
            )
        }))
    }

    pub async fn plugins_update_start(
        &self,
        blueprint: BlueprintId,
        request: StartPluginsUpdate,
    ) -> Result<PluginsUpdate> {
        if request.all_to_latest && request.all_to_minor {
            return Err(Error::bad_request(
                "all_to_latest and all_to_minor are mutually exclusive",
            ));
        }
        let reader = self.reader()?;
        self.modifiable(&blueprint).await?;
        let current = packages(&self.store.blueprint_plan_get(&reader.tenant, &blueprint).await?);
        let mut requested = request
            .plugin_names
            .iter()
            .chain(&request.to_latest)
            .chain(&request.to_minor);
        if let Some(name) = requested.find(|name| !current.contains_key(*name)) {
            return Err(Error::bad_request(format!(
                "blueprint {blueprint} does not use an uploaded plugin named {name}"
            )));
        }
        let constraints = current
            .iter()
            .filter_map(|(package, version)| Some((package.clone(), constraint(&request, package, version)?)));
        let ParsedBlueprint { plan, plugins } = self
            .plan_with_versions(&reader, &blueprint, constraints.collect())
            .await?;
        let versions = packages(&plan);
        let mut deployments = self
            .store
            .blueprint_deployments(&reader.tenant, &blueprint, &json!(versions))
            .await?;
        // Earlier releases updated a global blueprint without its deployments in other tenants.
        let has_stragglers = request.all_tenants && deployments.iter().any(|deployment| deployment.is_outdated);
        let has_changes = versions != current || has_stragglers;
        if !has_changes {
            deployments.retain(|deployment| deployment.is_outdated);
        }
        let others = self.other_tenants(&deployments, &versions, request.all_tenants).await?;
        let tenants = others.included.iter().map(|(tenant, _)| tenant);
        for tenant in tenants.chain([&reader.tenant]) {
            let scope = (&self.principal.reader(tenant)).into();
            let visible = self
                .store
                .visibility_by_id(Resource::DEPLOYMENTS, &scope, Some(tenant), None)
                .await?;
            let mut affected = deployments.iter().filter(|deployment| deployment.tenant == *tenant);
            if affected.any(|deployment| visible.get(&deployment.id) == Some(&false)) {
                return Err(Error::forbidden(conclave_executor::AFFECTS_PRIVATE_DEPLOYMENT));
            }
        }
        let new = NewPluginsUpdate {
            id: Uuid::new_v4(),
            execution: ExecutionId(Uuid::new_v4()),
            tenant: self.writable_tenant()?,
            blueprint,
            is_forced: request.force,
            auto_correct_types: request.auto_correct_types,
            all_tenants: request.all_tenants,
            other_tenants: others.included,
            plan: has_changes.then_some(plan),
        };
        let text = match new.plan {
            Some(_) => "Starting 'update_plugin' workflow execution",
            None => "The requested plugins have no other versions: nothing to update",
        };
        let event = |kind: &str, message: String| self.plugins_event(new.execution, kind, message);
        let mut events = vec![event("workflow_started", text.into())];
        events.extend(others.skipped.into_iter().map(|text| event("workflow_stage", text)));
        self.store.plugins_lock(&new.tenant, &plugins).await?;
        self.store.plugins_update_create(&new, &events).await?;
        let executor = self.executor.clone();
        let store = self.store.clone();
        let wake = async move {
            store.expect_work(WorkKind::PluginUpdates);
            executor.wake_plugins_updates();
        };
        request_transaction::after_commit(wake).await;
        self.get(PluginsUpdateId(new.id)).await
    }
}

/// Returns the version constraint for a package, which applies in addition to the blueprint's own. `None` allows
/// the latest version.
fn constraint(request: &StartPluginsUpdate, package: &str, version: &str) -> Option<String> {
    let is_listed = |list: &[String]| list.iter().any(|name| name == package);
    if !request.plugin_names.is_empty() && !is_listed(&request.plugin_names) {
        return Some(format!("=={version}"));
    }
    let is_minor = if request.all_to_minor {
        !is_listed(&request.to_latest)
    } else {
        is_listed(&request.to_minor)
    };
    let mut numbers = version.split('.');
    let major: u64 = numbers.next()?.parse().ok()?;
    let minor = numbers.next().unwrap_or("0");
    is_minor.then(|| format!(">={major}.{minor},<{}", major + 1))
}

/// Returns the plugin packages in a plan, with their versions.
fn packages(plan: &Value) -> HashMap<String, String> {
    let mut plugins = stored::read::<PlanPlugins>(plan).into_all();
    plugins.retain(|plugin| !plugin.package_name.is_empty() && !plugin.package_version.is_empty());
    plugins
        .into_iter()
        .map(|plugin| (plugin.package_name, plugin.package_version))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_constraint_follows_the_request() {
        let names = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let latest = StartPluginsUpdate::default();
        assert_eq!(constraint(&latest, "a", "1.2.3"), None);
        let single = StartPluginsUpdate {
            plugin_names: names(&["a"]),
            to_minor: names(&["a"]),
            ..StartPluginsUpdate::default()
        };
        assert_eq!(constraint(&single, "a", "1.2.3").unwrap(), ">=1.2,<2");
        assert_eq!(constraint(&single, "b", "1.2.3").unwrap(), "==1.2.3");
        let minor = StartPluginsUpdate {
            all_to_minor: true,
            to_latest: names(&["b"]),
            ..StartPluginsUpdate::default()
        };
        assert_eq!(constraint(&minor, "a", "3").unwrap(), ">=3.0,<4");
        assert_eq!(constraint(&minor, "b", "3"), None);
    }
}
