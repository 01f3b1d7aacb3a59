//! Builds a plan from a merged document (docs/reference/language.md#the-plan). Elements are built in dependency order,
//! and every error is reported.
//!
//! An invalid element is omitted from the plan but remembered, so that references to it do not cause further errors.

mod containment;
mod context;
mod data_types;
mod inputs;
mod interfaces;
mod plugin_usage;
mod policies;
mod properties;
mod relationships;
mod resolve;
mod scalable;
mod scaling;
mod schedules;
mod sections;
mod source_path;
mod template_relationships;
mod templates;
mod topological_sort;
mod type_operations;
mod types;
mod workflows;

pub(crate) use schedules::Today;

use context::Context;
use resolve::Plugins;

use crate::diagnostic::{ErrorReport, Stage};
use crate::document::{LoadedBlueprint, locate_value};
use crate::functions::{self, OmittedEntries};
use crate::parse_budget::ParseBudget;
use crate::plan::Plan;
use crate::resolver::Resolver;
use crate::version::plan_version;
use crate::{BlueprintError, ErrorClass, Map, Text, Value};

/// Settings for building a plan.
pub(crate) struct BuildSettings<'a> {
    pub(crate) resolver: &'a dyn Resolver,
    pub(crate) parse_budget: &'a ParseBudget<'a>,
    /// Whether features are checked against the DSL version.
    pub(crate) checks_version: bool,
    /// Whether function calls and input defaults are checked. They are not checked in imported blueprints.
    pub(crate) checks_calls: bool,
    pub(crate) today: Today,
}

/// Builds the plan. The plan is complete only if no errors were added to the report.
pub(crate) fn build(loaded: &LoadedBlueprint, settings: &BuildSettings<'_>, report: &mut ErrorReport) -> Plan {
    let errors_before = report.error_count();
    report.set_stage(Stage::Build);
    let mut context = Context::new(loaded, report, settings);
    context.check_shapes();
    let data_types = data_types::build(&mut context);
    let plugins = Plugins::build(&mut context, settings.resolver, &loaded.main);
    let node_types = types::build_node_types(&mut context, &data_types);
    let relationship_types = relationships::build_types(&mut context, &data_types, &plugins);
    let inputs = inputs::build(&mut context, &data_types);
    let nodes = templates::build(&mut context, &data_types, &plugins, &node_types, &relationship_types);
    let policy_types = policies::build_types(&mut context, &data_types);
    let groups = policies::build_groups(&mut context, &data_types, &policy_types);
    let policies = policies::build_policies(&mut context, &groups);
    let scaling_groups = scaling::build(&mut context, &policies, &groups, &nodes);
    let workflows = workflows::build(&mut context, &data_types, &plugins);
    let usage = plugin_usage::plan_plugins(&nodes);
    let mut plan = Plan {
        version: plan_version(&loaded.version, loaded.minor),
        description: context.plain_value("description"),
        metadata: context.plain_value("metadata"),
        inputs,
        relationships: relationship_types.to_map(),
        data_types: data_types.to_map(),
        policy_types: policy_types.types_map(),
        policy_triggers: policy_types.triggers_map(),
        workflow_plugins_to_install: workflows.plugins,
        workflows: workflows.entries,
        policies,
        groups,
        scaling_groups,
        outputs: sections::outputs(&context, "outputs"),
        capabilities: sections::outputs(&context, "capabilities"),
        labels: sections::labels(&mut context, "labels"),
        blueprint_labels: sections::labels(&mut context, "blueprint_labels"),
        resource_tags: context.map_value("resource_tags"),
        deployment_settings: schedules::settings(&mut context, &settings.today),
        deployment_plugins_to_install: usage.deployment,
        host_agent_plugins_to_install: usage.host_agent,
        imported_blueprints: string_list(&context.plain_value("imported_blueprints")),
        namespaces_mapping: context.map_value("namespaces_mapping"),
        requirements: Map::new(),
        nodes,
    };
    context.report_all_deferred();
    context.check_sections();
    let is_clean = context.report.error_count() == errors_before;
    context.report.set_stage(Stage::Check);
    if settings.checks_calls && settings.parse_budget.limit_error().is_none() {
        inputs::check_defaults(&mut context, &mut plan.inputs);
        let errors = if is_clean {
            functions::check_plan(&plan)
        } else {
            functions::check_partial_plan(&plan, &context)
        };
        let mut reported = Vec::new();
        for mut error in errors {
            error.path = source_path::to_source_path(&loaded.document, &error.path);
            // An operation appears in a plan under two names, so its errors are deduplicated.
            if !reported.contains(&(error.class, error.path.clone())) {
                reported.push((error.class, error.path.clone()));
                report_call_error(&mut context, error);
            }
        }
    }
    if is_clean {
        plan.requirements = functions::requirements(&plan);
    }
    context.report.set_stage(Stage::Load);
    plan
}

/// Reports only structure errors. This is used if part of the blueprint could not be loaded, because references may
/// point into the missing part.
pub(crate) fn check_shapes(loaded: &LoadedBlueprint, settings: &BuildSettings<'_>, report: &mut ErrorReport) {
    report.set_stage(Stage::Build);
    let mut context = Context::new(loaded, report, settings);
    context.check_shapes();
    context.report_all_deferred();
    context.check_sections();
    context.report.set_stage(Stage::Load);
}

fn string_list(list: &Value) -> Vec<Text> {
    let items = list.as_list().unwrap_or_default();
    items.iter().filter_map(Value::as_str).map(Text::from).collect()
}

/// Even an invalid blueprint still shows which names it declares.
impl OmittedEntries for Context<'_> {
    fn has_input(&self, name: &str) -> bool {
        self.has_entry("inputs", name)
    }

    fn has_node(&self, name: &str) -> bool {
        self.has_entry("node_templates", name)
    }
}

/// Reports an error in a function call at the call's source position.
fn report_call_error(context: &mut Context<'_>, error: BlueprintError) {
    let position = locate_value(context.document, &error.path);
    let suggestion = match error.class {
        ErrorClass::UnknownInput => context.suggest_from_message(&error.message, "inputs"),
        ErrorClass::Key => context.suggest_from_message(&error.message, "node_templates"),
        _ => None,
    };
    context.report.add_with_suggestion(error, position, suggestion);
}
