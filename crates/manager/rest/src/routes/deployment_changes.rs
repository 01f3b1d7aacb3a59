//! Routes for updates and modifications of deployments, and for their nodes.

use conclave_model::{DeploymentUpdate, ErrorCode, Evaluation, Modification, Node, NodeInstance};
use conclave_services::Session;

use crate::list::{Listed, Selection, list};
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
        GET "/deployment-updates/{id}", DeploymentUpdateGet => Session::update_get(id: Path);
        /// Updates a deployment, or previews the update. The ID is that of the deployment.
        POST "/deployment-updates/{id}/update/initiate", DeploymentUpdateCreate =>
            Session::update_start(id: Path, request: Body).expensive().errors(UPDATE_ERRORS).idempotent()
                .audited("blueprint_id inputs:keys reset_inputs preview reinstall_list skip_install skip_uninstall \
                    skip_reinstall skip_drift_check skip_heal force_reinstall reinstall_on_failure ignore_failure \
                    install_first update_plugins runtime_only_evaluation auto_correct_types force \
                    reevaluate_active_statuses");
        /// Updates a deployment, like POST.
        PUT "/deployment-updates/{id}/update/initiate", DeploymentUpdateCreate =>
            Session::update_start(id: Path, request: Body).expensive().errors(UPDATE_ERRORS).idempotent()
                .audited("blueprint_id inputs:keys reset_inputs preview reinstall_list skip_install skip_uninstall \
                    skip_reinstall skip_drift_check skip_heal force_reinstall reinstall_on_failure ignore_failure \
                    install_first update_plugins runtime_only_evaluation auto_correct_types force \
                    reevaluate_active_statuses");
        /// Returns a deployment update. It does nothing else, because the update's workflow finalizes it.
        POST "/deployment-updates/{id}/update/finalize", DeploymentUpdateCreate => Session::update_get(id: Path)
            .audited("");
        /// Lists the changes of the number of node instances.
        GET "/deployment-modifications", DeploymentModificationList => modifications(selection: Raw);
        /// Starts to add or remove node instances.
        POST "/deployment-modifications", DeploymentModify =>
            Session::modification_start(request: Body)
                .created().expensive().errors(&[ErrorCode::ExistingStartedModification]).idempotent()
                .audited("deployment_id nodes context:keys");
        /// Returns a modification.
        GET "/deployment-modifications/{id}", DeploymentModificationGet => Session::modification_get(id: Path);
        /// Finishes a modification, which deletes the removed instances.
        POST "/deployment-modifications/{id}/finish", DeploymentModificationFinish =>
            Session::modification_end[true](id: Path).errors(&[ErrorCode::ModificationEnded]).audited("");
        /// Rolls a modification back, which deletes the added instances.
        POST "/deployment-modifications/{id}/rollback", DeploymentModificationRollback =>
            Session::modification_end[false](id: Path).errors(&[ErrorCode::ModificationEnded]).audited("");
        /// Lists nodes.
        GET "/nodes", NodeList => nodes(options: Query, selection: Raw).errors(&[ErrorCode::FunctionsEvaluation]);
        /// Lists node instances.
        GET "/node-instances", NodeInstanceList =>
            node_instances(options: Query, selection: Raw).errors(&[ErrorCode::FunctionsEvaluation]);
        /// Returns a node instance.
        GET "/node-instances/{id}", NodeInstanceGet =>
            Session::node_instance_get(id: Path, options: Query).errors(&[ErrorCode::FunctionsEvaluation]);
        /// Changes the state or the properties of a node instance. With `force`, its version is not checked.
        PATCH "/node-instances/{id}", NodeInstanceUpdate =>
            // The store retries this single write during a failover, which it cannot do inside a transaction.
            Session::node_instance_update(id: Path, options: Query, request: Body).without_transaction()
                .audited_for_users("force version state runtime_properties:keys system_properties:keys");
    }
}

pub(super) async fn nodes(session: &Session, options: Evaluation, selection: Selection<Node>) -> Listed<Node> {
    if !options._evaluate_functions {
        return list(session, selection).await;
    }
    let mut page = selection.fetch_unparsed(session).await?;
    if selection.include::<Node>()?.names("properties") != Some(false) {
        session.nodes_evaluate(&mut page.items, &options).await?;
    }
    selection.respond_unparsed(page, None).await
}

pub(super) async fn node_instances(
    session: &Session,
    options: Evaluation,
    selection: Selection<NodeInstance>,
) -> Listed<NodeInstance> {
    let include = selection.include::<NodeInstance>()?;
    let has_properties = ["runtime_properties", "system_properties"]
        .iter()
        .any(|field| include.names(field) != Some(false));
    let is_unchanged = session.principal.is_sys_admin() && !options._evaluate_functions;
    if !has_properties || is_unchanged {
        let page = selection.fetch_included(session).await?;
        return selection.respond_unparsed(page, None).await;
    }
    let mut page = selection.fetch(session).await?;
    session.mask_output(&mut page.items).await?;
    session.node_instances_evaluate(&mut page.items, &options).await?;
    selection.respond(page).await
}

async fn modifications(session: &Session, selection: Selection<Modification>) -> Listed<Modification> {
    let mut page = selection.fetch(session).await?;
    session.mask_output(&mut page.items).await?;
    selection.respond(page).await
}
