//! The parts of a deployment's objects that a response shows without the mask. Any other part is masked.

/// Fields that are not masked.
pub(super) struct Exemption {
    /// Names separated by spaces. `field` applies to all objects, and `Object.field` to one kind.
    fields: &'static str,
    #[cfg_attr(not(test), expect(dead_code, reason = "it is written for the readers of this file"))]
    reason: &'static str,
}

/// Kinds of objects that are not masked at all.
pub(super) const OBJECTS: &[Exemption] = &[
    Exemption {
        fields: "Event WebhookEvent",
        reason: "Their text is masked before it is stored, and for every reader.",
    },
    Exemption {
        fields: "DeploymentOutputs DeploymentCapabilities EvaluatedFunctions",
        reason: "Their sources are masked before the evaluation, because a function could disguise a secret.",
    },
    Exemption {
        fields: "AffectedInstances NodeType RemainingExecution",
        reason: "They consist of IDs, type names and fixed texts.",
    },
];

pub(super) const FIELDS: &[Exemption] = &[
    Exemption {
        fields: "id tenant_name created_by deployment_id blueprint_id node_id host_id workflow_id node_instance_id \
                 instance_ids source_deployment_id target_deployment_id old_blueprint_id new_blueprint_id \
                 deployment_groups components nonresponsive_hosts dependency_creator manager_name agent_name \
                 operation node deployment rabbitmq_exchange Agent.name AgentDetails.name CreatedAgent.name \
                 ScalingGroup.name members NodeInstance.relationships NodeInstance.scaling_groups steps \
                 modified_entity_ids recursive_dependencies schedules_to_delete modified_nodes",
        reason: "Clients address other objects by these names.",
    },
    Exemption {
        fields: "labels labels_to_create labels_to_delete site_name display_name deployment_display_name \
                 deployment_name new_display_name",
        reason: "Lists are searched by them, and clients write them back. Neither a function nor an execution \
                 can put a secret there.",
    },
    Exemption {
        fields: "state status status_display action type deployment_status installation_status latest_execution_status \
                 latest_execution_workflow_id sub_services_status sub_environments_status environment_type \
                 install_method rule all_next_occurrences execution_arguments",
        reason: "They hold keywords and times, which clients compare or parse.",
    },
    Exemption {
        fields: "description type_hierarchy workflows policy_types policy_triggers",
        reason: "They are copied from the blueprint, and contain no inputs.",
    },
    Exemption {
        fields: "workdir_zip rabbitmq_username rabbitmq_password setup",
        reason: "A permission guards each of them, and a mask would make them unusable. The agent's environment is \
                 masked separately.",
    },
];

/// Fields whose own keys are not masked. Their values are.
pub(super) const KEYS: &[Exemption] = &[Exemption {
    fields: "inputs given_inputs old_inputs old_given_inputs new_inputs outputs capabilities properties operations \
             groups scaling_groups Operation.parameters deployment_plan",
    reason: "The blueprint or the manager declares the keys, and clients look values up by them.",
}];

/// Returns whether one of the exemptions has this name.
pub(super) fn contain(exemptions: &[Exemption], name: &str) -> bool {
    let mut names = exemptions.iter().flat_map(|exemption| exemption.fields.split(' '));
    names.any(|exempt| exempt == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_exemption_has_a_reason() {
        for exemption in [OBJECTS, FIELDS, KEYS].into_iter().flatten() {
            assert!(exemption.reason.ends_with('.'), "{}", exemption.fields);
        }
    }
}
