//! Imports the resources from which deployments are created or by which they are found: plugins, blueprints, sites and
//! filters.

use std::collections::HashSet;

use conclave_blueprint::Plan;

use super::importer::{DUPLICATE, Importer, Index};
use super::model::{ImportedBlueprint, ImportedFilter, ImportedPlugin, ImportedSite};
use super::{Result, invalid_object};

/// The deployment filters that every cluster has.
const BUILTIN_FILTERS: [&str; 3] = ["csys-environment-filter", "csys-service-filter", "csys-k8s-filter"];
const UPLOADED: &str = "uploaded";

impl Importer {
    pub(super) fn import_plugins(&mut self) -> Result<()> {
        let mut ids = HashSet::new();
        let mut packages = HashSet::new();
        for plugin in self.spool.read::<ImportedPlugin>("plugins")? {
            let mut plugin = plugin?;
            let key = self.key("plugin", &plugin.owner, &plugin.id.to_string())?;
            let Some(dir) = self.files.open_plugin(&key, &mut plugin)? else {
                let reason = "A plugin is left out because the snapshot lacks its files: upload it after the restore";
                self.report.add_problem(reason, key.describe("plugin"));
                continue;
            };
            let package = [&key.tenant, &plugin.package_name, &plugin.archive_name].map(String::clone);
            if !ids.insert(plugin.id) || !packages.insert(package) {
                self.report.add_problem(DUPLICATE, key.describe("plugin"));
                continue;
            }
            self.files.import_plugin(&key, &dir, &mut self.report)?;
            plugin.title.get_or_insert_with(|| plugin.package_name.clone());
            self.write("plugins", &plugin)?;
        }
        Ok(())
    }

    pub(super) fn import_filters(&mut self, kind: &'static str) -> Result<()> {
        let mut filters = Index::default();
        for filter in self.spool.read::<ImportedFilter>(kind)? {
            let filter = filter?;
            if kind == "deployments_filters" && BUILTIN_FILTERS.contains(&filter.id.as_str()) {
                self.report
                    .add_note("Conclave has its own version of these filters", filter.id);
            } else if self
                .register(&mut filters, "filter", &filter.owner, &filter.id)?
                .is_some()
            {
                self.write(kind, &filter)?;
            }
        }
        Ok(())
    }

    pub(super) fn import_sites(&mut self) -> Result<Index> {
        let mut sites = Index::default();
        for site in self.spool.read::<ImportedSite>("sites")? {
            let mut site = site?;
            let Some(key) = self.register(&mut sites, "site", &site.owner, &site.name)? else {
                continue;
            };
            if let Some((latitude, longitude)) = site.location.split_once(',') {
                let parse = |text: &str| text.trim().parse::<f64>().ok().filter(|number| number.is_finite());
                site.latitude = parse(latitude);
                site.longitude = parse(longitude);
            }
            let has_location = !site.location.is_empty() || site.latitude.or(site.longitude).is_some();
            if has_location && site.latitude.and(site.longitude).is_none() {
                return Err(invalid_object(
                    key.describe("site"),
                    "a location needs a latitude and a longitude",
                ));
            }
            self.write("sites", &site)?;
        }
        Ok(sites)
    }

    pub(super) fn import_blueprints(&mut self) -> Result<Index> {
        let mut blueprints = Index::default();
        let mut labels = self.read_labels("blueprints_labels")?;
        for blueprint in self.spool.read::<ImportedBlueprint>("blueprints")? {
            let mut blueprint = blueprint?;
            let key = self.key("blueprint", &blueprint.owner, &blueprint.id)?;
            if !blueprints.insert(&blueprint.owner, &blueprint.id) {
                return Err(invalid_object(key.describe("blueprint"), "its ID is used twice"));
            }
            self.attach_labels(&mut labels, &key, &mut blueprint.labels);
            let state = blueprint.state.get_or_insert_with(|| UPLOADED.to_owned());
            let has_files = self.files.import_blueprint(&key, &mut self.report)?;
            if !has_files && state.as_str() == UPLOADED {
                let reason = "The snapshot lacks the files of a blueprint, so its scripts cannot run";
                self.report.add_problem(reason, key.describe("blueprint"));
            }
            if let Some(Err(error)) = blueprint.plan.as_ref().map(Plan::from_json) {
                let reason = format!("The plan of a blueprint cannot be read ({error}): upload the blueprint again");
                self.report.add_problem(&reason, key.describe("blueprint"));
            }
            self.write("blueprints", &blueprint)?;
        }
        Ok(blueprints)
    }
}
