//! Routes for deployments, their groups and the dependencies between them.

use std::collections::BTreeMap;

use axum::http::request::Parts;
use conclave_model::{
    CreateDeployment, CreateDeploymentOptions, Dependency, Deployment, DeploymentGroup, DeploymentHealth, DeploymentId,
    DeploymentWorkflows, ErrorCode, GetDeploymentOptions, HealthFilters, HealthReport, New, VisibilityLevel,
};
use conclave_runtime::compute;
use conclave_services::{Error, Result, Session};
use conclave_store::JsonText;
use serde_json::value::{RawValue, to_raw_value};

use crate::list::{Listed, Selection, list};
use crate::object;
use crate::reply::{GetOptions, Include, Rendered};
use crate::route_table::Route;

/// The errors of planning a deployment.
const PLAN_ERRORS: &[ErrorCode] = &[
    ErrorCode::MissingInput,
    ErrorCode::UnknownInput,
    ErrorCode::InputEvaluation,
    ErrorCode::Constraint,
    ErrorCode::UnknownSecret,
    ErrorCode::DeploymentCreation,
    ErrorCode::FunctionsEvaluation,
    ErrorCode::InvalidBlueprint,
    ErrorCode::ParentNotFound,
    ErrorCode::PluginNotFound,
];

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists deployments. It also accepts `_filter_id`, `_group_id`, `_dependencies_of` and `_environments_only`.
        GET "/deployments", DeploymentList => deployments(selection: Raw);
        /// Lists deployments with their health, most urgent first. `_sort` takes one of `status`, `display_name`,
        /// `instances`, `execution`, `blueprint_id` and `site_name`. With `_count=false`, `counts` is empty if a search
        /// or several filters match more than 200 deployments.
        GET "/deployment-health", DeploymentList => health(filters: Query, selection: Raw);
        /// Creates a deployment from a blueprint.
        PUT "/deployments/{id}", DeploymentCreate =>
            create(id: Path, options: Query, request: Body, parts: Raw).created().expensive().errors(PLAN_ERRORS)
                .idempotent()
                .audited("create deployment", "private_resource blueprint_id inputs:keys display_name site_name \
                    labels skip_plugins_validation runtime_only_evaluation auto_correct_types visibility");
        /// Returns a deployment.
        GET "/deployments/{id}", DeploymentGet =>
            get(id: Path, options: Query, fields: Query).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Changes the labels, display name or owner of a deployment.
        PATCH "/deployments/{id}", DeploymentUpdate =>
            Session::deployment_edit(id: Path, request: Body).errors(&[ErrorCode::ParentNotFound])
                .audited("update deployment", "display_name creator labels deletion_protection").checkable();
        /// Deletes an uninstalled deployment, with its executions and files.
        DELETE "/deployments/{id}", DeploymentDelete =>
            Session::deployment_delete(id: Path, options: Query).errors(&[ErrorCode::DependentExists])
                .audited("delete deployment", "force ignore_live_nodes recursive delete_logs delete_db_mode")
                .checkable();
        /// Evaluates the outputs of a deployment.
        GET "/deployments/{id}/outputs", DeploymentModificationOutputs =>
            Session::deployment_outputs(id: Path).errors(&[ErrorCode::FunctionsEvaluation]);
        /// Evaluates the capabilities of a deployment.
        GET "/deployments/{id}/capabilities", DeploymentCapabilities =>
            Session::deployment_capabilities(id: Path).errors(&[ErrorCode::FunctionsEvaluation]);
        /// Lists the policies of a deployment, with their states and reasons.
        GET "/deployments/{id}/policies", DeploymentGet => Session::deployment_policies(id: Path);
        /// Pauses, resumes or releases policies of a deployment.
        POST "/deployments/{id}/policies", ExecutionStart =>
            Session::deployment_policies_change(id: Path, request: Body)
                .audited("control policies", "action group name")
                .actions(&[
                    ("action", "pause", "pause policies"),
                    ("action", "resume", "resume policies"),
                    ("action", "release", "release policies"),
                ]).checkable();
        /// Widens the visibility of a deployment.
        PATCH "/deployments/{id}/set-visibility", DeploymentSetVisibility =>
            Session::visibility_set<Deployment>(id: Path, request: Body)
                .audited("set visibility", "visibility private_resource");
        /// Assigns a deployment to a site, or detaches it from its site.
        POST "/deployments/{id}/set-site", DeploymentSetSite =>
            Session::deployment_site_set(id: Path, request: Body).audited("set site", "site_name detach_site")
                .actions(&[("detach_site", "true", "detach site")]);
        /// Evaluates intrinsic functions in the context of a deployment.
        POST "/evaluate/functions", FunctionsEvaluate =>
            Session::functions_evaluate(request: SecretBody).errors(&[ErrorCode::FunctionsEvaluation])
                .read_only();
        /// Lists deployment groups.
        GET "/deployment-groups", DeploymentGroupList => list<DeploymentGroup>(selection: Raw);
        /// Returns a deployment group.
        GET "/deployment-groups/{id}", DeploymentGroupGet =>
            object::get<DeploymentGroup>(id: Path, options: Query).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Creates a deployment group, or changes the given fields of one. A selection of members replaces the current
        /// members.
        PUT "/deployment-groups/{id}", DeploymentGroupCreate =>
            Session::deployment_group_put(id: Path, request: Body).expensive().errors(PLAN_ERRORS).idempotent()
                .audited("save deployment group", "visibility private_resource description blueprint_id \
                    default_inputs:keys labels deployment_ids deployments_from_group filter_id filter_rules \
                    new_deployments:keys");
        /// Adds deployments to a group and removes others.
        PATCH "/deployment-groups/{id}", DeploymentGroupUpdate =>
            Session::deployment_group_members_change(id: Path, request: Body).expensive().errors(PLAN_ERRORS)
                .idempotent()
                .audited("change group members", "add.deployment_ids add.deployments_from_group add.filter_id \
                    add.filter_rules add.new_deployments:keys remove.deployment_ids remove.deployments_from_group \
                    remove.filter_id remove.filter_rules")
                .actions(&[("add", "*", "add deployments"), ("remove", "*", "remove deployments")]);
        /// Deletes a deployment group.
        DELETE "/deployment-groups/{id}", DeploymentGroupDelete =>
            Session::deployment_group_delete(id: Path, options: Query).errors(&[ErrorCode::DependentExists])
                .audited("delete deployment group", "delete_deployments force ignore_live_nodes recursive \
                    delete_logs delete_db_mode").checkable();
        /// Lists the dependencies between deployments.
        GET "/deployments/inter-deployment-dependencies", InterDeploymentDependencyList =>
            list<Dependency>(selection: Raw);
        /// Records that one deployment depends on another.
        PUT "/deployments/inter-deployment-dependencies", InterDeploymentDependencyCreate =>
            Session::dependency_create(request: Body)
                .audited("add dependency", "dependency_creator source_deployment target_deployment \
                    target_deployment_func:hidden external_source:hidden external_target:hidden");
        /// Records several dependencies of one deployment.
        POST "/deployments/inter-deployment-dependencies", InterDeploymentDependencyCreate =>
            Session::dependencies_create(request: Body)
                .audited("add dependencies", "source_deployment_id inter_deployment_dependencies:hidden");
        /// Deletes a dependency.
        DELETE "/deployments/inter-deployment-dependencies", InterDeploymentDependencyDelete =>
            Session::dependency_delete(request: Body)
                .audited("remove dependency", "dependency_creator source_deployment target_deployment \
                    target_deployment_func:hidden external_source:hidden external_target:hidden \
                    is_component_deletion");
        /// Replaces all dependencies of a deployment.
        PUT "/deployments/{id}/inter-deployment-dependencies", InterDeploymentDependencyCreate =>
            Session::dependencies_replace(id: Path, request: Body)
                .audited("replace dependencies", "inter_deployment_dependencies:hidden");
    }
}

async fn get(
    session: &Session,
    id: DeploymentId,
    options: GetDeploymentOptions,
    fields: GetOptions,
) -> Result<Rendered<Deployment>> {
    let include = Include::of::<Deployment>(fields._include.as_deref())?;
    let has_options =
        options.include_workdir || options.include_given_inputs || options.all_sub_deployments == Some(false);
    // The service adds the availability of the workflows, and the marker of the deletion protection.
    let json = if include.omits(&["workflows", "labels"]) && !has_options {
        object::stored_fields::<Deployment>(session, id, &include).await?
    } else {
        JsonText::of(&session.deployment_get(id, options).await?)?
    };
    Ok(Rendered::object(json, include))
}

pub(super) async fn deployments(session: &Session, selection: Selection<Deployment>) -> Listed<Deployment> {
    let has_workflows = selection.include::<Deployment>()?.names("workflows") != Some(false);
    let mut page = selection.fetch_included(session).await?;
    if has_workflows {
        let stored = std::mem::take(&mut page.items);
        page.items = compute(move || with_workflow_lists(stored)).await??;
    }
    selection.respond_unparsed(page)
}

/// Turns each deployment's stored map of workflows into the list that clients expect. Most deployments have the same
/// workflows as their predecessor on the page, and reuse its list.
fn with_workflow_lists(mut deployments: Vec<JsonText>) -> Result<Vec<JsonText>> {
    let mut last_map = String::new();
    let mut last_list = Box::<RawValue>::default();
    for JsonText(text) in &mut deployments {
        let mut fields: BTreeMap<&str, &RawValue> = serde_json::from_str(text)?;
        let map = fields.remove("workflows").map_or("null", RawValue::get);
        if map != last_map {
            let part = format!(r#"{{"workflows": {map}, "scaling_groups": null}}"#);
            let decoded: DeploymentWorkflows = serde_json::from_str(&part)?;
            last_list = to_raw_value(&decoded.workflows)?;
            map.clone_into(&mut last_map);
        }
        fields.insert("workflows", &last_list);
        *text = serde_json::to_string(&fields)?;
    }
    Ok(deployments)
}

async fn health(
    session: &Session,
    filters: HealthFilters,
    selection: Selection<Deployment>,
) -> Result<Rendered<HealthReport>> {
    if selection.include::<Deployment>()?.names("id").is_some() {
        return Err(Error::bad_request("this manager does not support _include here"));
    }
    let report = session
        .deployment_health(&selection.resolve(session).await?, filters)
        .await?;
    let items = report.page.items.iter().map(JsonText::of).collect::<Result<_, _>>()?;
    let envelope = serde_json::json!({"metadata": report.page.metadata, "counts": report.counts});
    Ok(Rendered::page::<DeploymentHealth>(items, Include::default(), &envelope))
}

async fn create(
    session: &Session,
    id: New<DeploymentId>,
    options: CreateDeploymentOptions,
    mut request: CreateDeployment,
    parts: Parts,
) -> Result<Deployment> {
    if options.private_resource || request.visibility.private_resource == Some(true) {
        request.visibility = VisibilityLevel::Private.into();
    }
    // Clients of older API versions cannot request this option.
    let uri = parts.extensions.get::<axum::extract::OriginalUri>();
    let is_old_client = uri.is_some_and(|uri| !uri.path().starts_with("/api/v3.1/"));
    request.settings.skip_plugins_validation.get_or_insert(is_old_client);
    session.deployment_create(id, request).await
}
