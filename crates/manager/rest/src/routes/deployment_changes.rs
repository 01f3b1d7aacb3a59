//! Routes for updates and modifications of deployments, and for their nodes.

use conclave_model::{
    DeploymentUpdate, ErrorCode, Evaluation, Modification, Node, NodeInstance, NodeInstanceId, UpdateId,
};
use conclave_services::{NODE_EVALUATION_FIELDS, Result, Session, property_limit};
use conclave_store::JsonText;

use crate::list::{Listed, Selection, list};
use crate::object;
use crate::reply::{GetOptions, Include, Rendered};
use crate::route_table::Route;

const UPDATE_ERRORS: &[ErrorCode] = &[
    ErrorCode::MissingInput,
    ErrorCode::UnknownInput,
    ErrorCode::InputEvaluation,
    ErrorCode::Constraint,
    ErrorCode::UnknownSecret,
    ErrorCode::DeploymentCreation,
    ErrorCode::FunctionsEvaluation,
    ErrorCode::InvalidBlueprint,
    ErrorCode::ParentNotFound,
    ErrorCode::UnsupportedChange,
    ErrorCode::ExistingRunningExecution,
    ErrorCode::DependentExists,
];

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists deployment updates and previews, without their plans.
        GET "/deployment-updates", DeploymentUpdateList => list<DeploymentUpdate>(selection: Raw);
        /// Returns a deployment update with its plan.
        GET "/deployment-updates/{id}", DeploymentUpdateGet =>
            update(id: Path, options: Query).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Updates a deployment, or previews the update. The ID is that of the deployment. Without `preview`, the
        /// caller also needs the permission `deployment_update_create`.
        POST "/deployment-updates/{id}/update/initiate", DeploymentUpdatePreview =>
            Session::update_start(id: Path, request: Body).expensive().errors(UPDATE_ERRORS).idempotent()
                .audited("start deployment update", "blueprint_id inputs:keys reset_inputs preview reinstall_list \
                    skip_install skip_uninstall skip_reinstall skip_drift_check skip_heal force_reinstall \
                    reinstall_on_failure ignore_failure install_first update_plugins runtime_only_evaluation \
                    auto_correct_types force allow_reinstall reevaluate_active_statuses")
                .actions(&[("preview", "true", "preview deployment update")]).checkable();
        /// Updates a deployment, like POST.
        PUT "/deployment-updates/{id}/update/initiate", DeploymentUpdatePreview =>
            Session::update_start(id: Path, request: Body).expensive().errors(UPDATE_ERRORS).idempotent()
                .audited("start deployment update", "blueprint_id inputs:keys reset_inputs preview reinstall_list \
                    skip_install skip_uninstall skip_reinstall skip_drift_check skip_heal force_reinstall \
                    reinstall_on_failure ignore_failure install_first update_plugins runtime_only_evaluation \
                    auto_correct_types force allow_reinstall reevaluate_active_statuses")
                .actions(&[("preview", "true", "preview deployment update")]);
        /// Starts the update of a stored preview, unless its plan has changed. The ID is that of the preview.
        POST "/deployment-updates/{id}/apply", DeploymentUpdateCreate =>
            Session::preview_apply(id: Path).expensive().errors(UPDATE_ERRORS).idempotent()
                .audited("apply preview", "");
        /// Returns a deployment update. It does nothing else, because the update's workflow finalizes it.
        POST "/deployment-updates/{id}/update/finalize", DeploymentUpdateCreate => Session::update_get(id: Path)
            .audited("finalize deployment update", "");
        /// Lists the changes of the number of node instances.
        GET "/deployment-modifications", DeploymentModificationList => list<Modification>(selection: Raw);
        /// Starts to add or remove node instances.
        POST "/deployment-modifications", DeploymentModify =>
            Session::modification_start(request: Body)
                .created().expensive().errors(&[ErrorCode::ExistingStartedModification]).idempotent()
                .audited("start modification", "deployment_id nodes context:keys");
        /// Returns a modification.
        GET "/deployment-modifications/{id}", DeploymentModificationGet =>
            object::get<Modification>(id: Path, options: Query).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Finishes a modification, which deletes the removed instances.
        POST "/deployment-modifications/{id}/finish", DeploymentModificationFinish =>
            Session::modification_end[true](id: Path).errors(&[ErrorCode::ModificationEnded])
                .audited("finish modification", "");
        /// Rolls a modification back, which deletes the added instances.
        POST "/deployment-modifications/{id}/rollback", DeploymentModificationRollback =>
            Session::modification_end[false](id: Path).errors(&[ErrorCode::ModificationEnded])
                .audited("roll back modification", "");
        /// Lists nodes.
        GET "/nodes", NodeList => nodes(options: Query, selection: Raw).errors(&[ErrorCode::FunctionsEvaluation]);
        /// Lists node instances.
        GET "/node-instances", NodeInstanceList =>
            node_instances(options: Query, selection: Raw).errors(&[ErrorCode::FunctionsEvaluation]);
        /// Returns a node instance.
        GET "/node-instances/{id}", NodeInstanceGet =>
            node_instance(id: Path, options: Query, fields: Query)
                .errors(&[ErrorCode::FunctionsEvaluation, ErrorCode::NoSuchIncludeField]);
        /// Changes the state or the properties of a node instance. With `force`, its version is not checked.
        PATCH "/node-instances/{id}", NodeInstanceUpdate =>
            // The store retries this single write during a failover, which it cannot do inside a transaction.
            Session::node_instance_update(id: Path, options: Query, request: Body).without_transaction()
                .body_limit(property_limit::MAX_REQUEST_BYTES)
                .audited_for_users("update node instance", "force version state runtime_properties:keys \
                    system_properties:keys");
    }
}

async fn update(session: &Session, id: UpdateId, options: GetOptions) -> Result<Rendered<DeploymentUpdate>> {
    let include = Include::of::<DeploymentUpdate>(options._include.as_deref())?;
    let omitted_by_lists = [
        "deployment_plan",
        "labels_to_delete",
        "old_given_inputs",
        "new_display_name",
        "affected_instances",
        "possibly_affected_instances",
        "pending_instances",
        "changed_code",
    ];
    let json = if include.omits(&omitted_by_lists) {
        object::stored_fields::<DeploymentUpdate>(session, id, &include).await?
    } else {
        JsonText::of(&session.update_get(id).await?)?
    };
    Ok(Rendered::object(json, include))
}

async fn node_instance(
    session: &Session,
    id: NodeInstanceId,
    options: Evaluation,
    fields: GetOptions,
) -> Result<Rendered<NodeInstance>> {
    let include = Include::of::<NodeInstance>(fields._include.as_deref())?;
    // Parsing large runtime properties takes four times the memory of forwarding them.
    let json = if !options._evaluate_functions || include.omits(&["runtime_properties"]) {
        object::stored_fields::<NodeInstance>(session, id, &include).await?
    } else {
        JsonText::of(&session.node_instance_get(id, options).await?)?
    };
    Ok(Rendered::object(json, include))
}

pub(super) async fn nodes(session: &Session, options: Evaluation, selection: Selection<Node>) -> Listed<Node> {
    if !options._evaluate_functions || selection.include::<Node>()?.omits(&["properties"]) {
        return list(session, selection).await;
    }
    let mut page = selection.fetch_included_with(session, NODE_EVALUATION_FIELDS).await?;
    session.nodes_evaluate(&mut page.items, &options).await?;
    selection.respond_unparsed(page)
}

pub(super) async fn node_instances(
    session: &Session,
    options: Evaluation,
    selection: Selection<NodeInstance>,
) -> Listed<NodeInstance> {
    if !options._evaluate_functions || selection.include::<NodeInstance>()?.omits(&["runtime_properties"]) {
        return list(session, selection).await;
    }
    let mut page = selection.fetch(session).await?;
    session.node_instances_evaluate(&mut page.items, &options).await?;
    selection.respond(page).await
}
