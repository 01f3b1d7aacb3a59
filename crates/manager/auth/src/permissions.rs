//! The tables of roles and permissions (docs/reference/rest-api.md#authentication).

/// A built-in role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Role {
    pub name: &'static str,
    /// `system_role` or `tenant_role`.
    pub kind: &'static str,
    /// A human-readable description.
    pub description: &'static str,
}

/// All roles.
pub const ROLES: &[Role] = &[
    Role {
        name: "sys_admin",
        kind: "system_role",
        description: "User that can manage the system",
    },
    Role {
        name: "manager",
        kind: "tenant_role",
        description: "User that can manage tenants",
    },
    Role {
        name: "user",
        kind: "tenant_role",
        description: "Regular user, can perform actions on tenants resources",
    },
    Role {
        name: "operations",
        kind: "tenant_role",
        description: "User that can create deployments and run workflows, but cannot upload",
    },
    Role {
        name: "viewer",
        kind: "tenant_role",
        description: "User that can only view tenant resources",
    },
    Role {
        name: "default",
        kind: "system_role",
        description: "User without any permissions of its own",
    },
];

const ALL_ROLES: &[&str] = &["sys_admin", "manager", "user", "operations", "viewer", "default"];
const ALL_EXCEPT_OPERATIONS: &[&str] = &["sys_admin", "manager", "user", "viewer", "default"];
const VIEWERS: &[&str] = &["sys_admin", "manager", "user", "operations", "viewer"];
const OPERATORS: &[&str] = &["sys_admin", "manager", "user", "operations"];
const USERS: &[&str] = &["sys_admin", "manager", "user"];
const MANAGERS: &[&str] = &["sys_admin", "manager"];
const ADMINS: &[&str] = &["sys_admin"];

macro_rules! permissions {
    ($($variant:ident $name:literal $roles:ident)*) => {
        /// An action that a role may be allowed to perform.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Permission {
            $($variant),*
        }

        impl Permission {
            /// All permissions, sorted by name.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name that the API uses.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name),*
                }
            }

            /// Returns the roles that have this permission unless an administrator changes them.
            #[must_use]
            pub fn default_roles(self) -> &'static [&'static str] {
                match self {
                    $(Self::$variant => $roles),*
                }
            }
        }
    };
}

permissions! {
    Administrators "administrators" MANAGERS
    AgentCreate "agent_create" OPERATORS
    AgentGet "agent_get" VIEWERS
    AgentList "agent_list" VIEWERS
    AgentReplaceCerts "agent_replace_certs" ADMINS
    AgentUpdate "agent_update" OPERATORS
    AllTenants "all_tenants" ADMINS
    AuditLogInject "audit_log_inject" ADMINS
    AuditLogTruncate "audit_log_truncate" ADMINS
    AuditLogView "audit_log_view" ADMINS
    BlueprintDelete "blueprint_delete" USERS
    BlueprintDownload "blueprint_download" VIEWERS
    BlueprintGet "blueprint_get" VIEWERS
    BlueprintList "blueprint_list" VIEWERS
    BlueprintUpload "blueprint_upload" USERS
    BrokerCredentials "broker_credentials" ADMINS
    BrokerGet "broker_get" ALL_ROLES
    BrokerManage "broker_manage" ADMINS
    ClusterConfigUpdate "cluster_config_update" ADMINS
    ClusterNodeConfigUpdate "cluster_node_config_update" ADMINS
    ClusterNodeGet "cluster_node_get" ADMINS
    ClusterNodeList "cluster_node_list" ADMINS
    ClusterNodeRemove "cluster_node_remove" ADMINS
    ClusterNodeValidate "cluster_node_validate" ADMINS
    ClusterStartOrJoin "cluster_start_or_join" ADMINS
    ClusterStatusGet "cluster_status_get" VIEWERS
    CommunityContactCreate "community_contact_create" ADMINS
    CreateGlobalResource "create_global_resource" ADMINS
    CreateToken "create_token" ALL_EXCEPT_OPERATIONS
    DbNodesGet "db_nodes_get" ALL_ROLES
    DeleteToken "delete_token" ALL_EXCEPT_OPERATIONS
    DeploymentCapabilities "deployment_capabilities" VIEWERS
    DeploymentCreate "deployment_create" OPERATORS
    DeploymentDelete "deployment_delete" OPERATORS
    DeploymentFilesGet "deployment_files_get" USERS
    DeploymentGet "deployment_get" VIEWERS
    DeploymentGroupCreate "deployment_group_create" OPERATORS
    DeploymentGroupDelete "deployment_group_delete" OPERATORS
    DeploymentGroupGet "deployment_group_get" VIEWERS
    DeploymentGroupList "deployment_group_list" VIEWERS
    DeploymentGroupUpdate "deployment_group_update" OPERATORS
    DeploymentList "deployment_list" VIEWERS
    DeploymentModificationFinish "deployment_modification_finish" OPERATORS
    DeploymentModificationGet "deployment_modification_get" VIEWERS
    DeploymentModificationList "deployment_modification_list" VIEWERS
    DeploymentModificationOutputs "deployment_modification_outputs" VIEWERS
    DeploymentModificationRollback "deployment_modification_rollback" OPERATORS
    DeploymentModify "deployment_modify" OPERATORS
    DeploymentSetSite "deployment_set_site" OPERATORS
    DeploymentSetVisibility "deployment_set_visibility" OPERATORS
    DeploymentUpdate "deployment_update" OPERATORS
    DeploymentUpdateCreate "deployment_update_create" OPERATORS
    DeploymentUpdateGet "deployment_update_get" VIEWERS
    DeploymentUpdateList "deployment_update_list" VIEWERS
    DeploymentUpdatePreview "deployment_update_preview" VIEWERS
    DeploymentUpdateUpdate "deployment_update_update" OPERATORS
    EventCreate "event_create" OPERATORS
    EventDelete "event_delete" OPERATORS
    EventList "event_list" VIEWERS
    ExecuteGlobalWorkflow "execute_global_workflow" MANAGERS
    ExecutionApprove "execution_approve" USERS
    ExecutionCancel "execution_cancel" OPERATORS
    ExecutionDelete "execution_delete" OPERATORS
    ExecutionGet "execution_get" VIEWERS
    ExecutionGroupCancel "execution_group_cancel" OPERATORS
    ExecutionGroupCreate "execution_group_create" OPERATORS
    ExecutionGroupGet "execution_group_get" VIEWERS
    ExecutionGroupList "execution_group_list" VIEWERS
    ExecutionGroupUpdate "execution_group_update" OPERATORS
    ExecutionList "execution_list" VIEWERS
    ExecutionOperationInputs "execution_operation_inputs" USERS
    ExecutionScheduleCreate "execution_schedule_create" OPERATORS
    ExecutionScheduleGet "execution_schedule_get" VIEWERS
    ExecutionScheduleList "execution_schedule_list" VIEWERS
    ExecutionShouldStart "execution_should_start" VIEWERS
    ExecutionStart "execution_start" OPERATORS
    ExecutionStatusUpdate "execution_status_update" OPERATORS
    FileServerAuth "file_server_auth" VIEWERS
    FilterCreate "filter_create" OPERATORS
    FilterDelete "filter_delete" OPERATORS
    FilterGet "filter_get" VIEWERS
    FilterList "filter_list" VIEWERS
    FilterUpdate "filter_update" OPERATORS
    FunctionsEvaluate "functions_evaluate" OPERATORS
    GetPasswordHash "get_password_hash" ADMINS
    GettingStarted "getting_started" ADMINS
    IdentityProviderGet "identity_provider_get" ALL_ROLES
    InjectToken "inject_token" ADMINS
    InterDeploymentDependencyCreate "inter_deployment_dependency_create" OPERATORS
    InterDeploymentDependencyDelete "inter_deployment_dependency_delete" OPERATORS
    InterDeploymentDependencyGet "inter_deployment_dependency_get" VIEWERS
    InterDeploymentDependencyList "inter_deployment_dependency_list" VIEWERS
    InterDeploymentDependencyUpdate "inter_deployment_dependency_update" OPERATORS
    LabelsList "labels_list" VIEWERS
    LdapSet "ldap_set" ADMINS
    LdapStatusGet "ldap_status_get" ALL_ROLES
    LicenseList "license_list" ALL_ROLES
    LicenseRemove "license_remove" ADMINS
    LicenseUpload "license_upload" ADMINS
    ListToken "list_token" ALL_EXCEPT_OPERATIONS
    LogBundleCreate "log_bundle_create" ADMINS
    LogBundleDelete "log_bundle_delete" ADMINS
    LogBundleDownload "log_bundle_download" ADMINS
    LogBundleGet "log_bundle_get" ADMINS
    LogBundleList "log_bundle_list" ADMINS
    LogBundleStatusUpdate "log_bundle_status_update" ADMINS
    MaintenanceModeGet "maintenance_mode_get" ALL_ROLES
    MaintenanceModeSet "maintenance_mode_set" ADMINS
    ManageOthersTokens "manage_others_tokens" ADMINS
    ManagerConfigGet "manager_config_get" ALL_ROLES
    ManagerConfigPut "manager_config_put" MANAGERS
    ManagerGet "manager_get" VIEWERS
    ManagerManage "manager_manage" ADMINS
    ManagerRestConfigGet "manager_rest_config_get" ADMINS
    Monitoring "monitoring" ADMINS
    NodeDelete "node_delete" OPERATORS
    NodeInstanceDelete "node_instance_delete" OPERATORS
    NodeInstanceGet "node_instance_get" VIEWERS
    NodeInstanceList "node_instance_list" VIEWERS
    NodeInstanceUpdate "node_instance_update" OPERATORS
    NodeList "node_list" VIEWERS
    NodeUpdate "node_update" OPERATORS
    OidcSet "oidc_set" ADMINS
    Operations "operations" VIEWERS
    PluginDelete "plugin_delete" USERS
    PluginDownload "plugin_download" VIEWERS
    PluginGet "plugin_get" VIEWERS
    PluginList "plugin_list" VIEWERS
    PluginUpload "plugin_upload" USERS
    PluginsUpdateCreate "plugins_update_create" OPERATORS
    PluginsUpdateGet "plugins_update_get" VIEWERS
    PluginsUpdateList "plugins_update_list" VIEWERS
    ProviderContextCreate "provider_context_create" ALL_ROLES
    ProviderContextGet "provider_context_get" ALL_ROLES
    ResourceSetGlobal "resource_set_global" ADMINS
    ResourceSetVisibility "resource_set_visibility" USERS
    SecretCreate "secret_create" USERS
    SecretDelete "secret_delete" USERS
    SecretExport "secret_export" USERS
    SecretGet "secret_get" VIEWERS
    SecretImport "secret_import" USERS
    SecretList "secret_list" VIEWERS
    SecretUpdate "secret_update" USERS
    SecretsProviderCreate "secrets_provider_create" USERS
    SecretsProviderCredentials "secrets_provider_credentials" ADMINS
    SecretsProviderDelete "secrets_provider_delete" USERS
    SecretsProviderGet "secrets_provider_get" VIEWERS
    SecretsProviderList "secrets_provider_list" VIEWERS
    SecretsProviderUpdate "secrets_provider_update" USERS
    SetExecutionDetails "set_execution_details" ADMINS
    SetExecutionGroupDetails "set_execution_group_details" ADMINS
    SetOwner "set_owner" ADMINS
    SetPluginUpdateDetails "set_plugin_update_details" ADMINS
    SetTimestamp "set_timestamp" ADMINS
    SiteCreate "site_create" USERS
    SiteDelete "site_delete" USERS
    SiteGet "site_get" VIEWERS
    SiteList "site_list" VIEWERS
    SiteUpdate "site_update" USERS
    SnapshotCreate "snapshot_create" ADMINS
    SnapshotDelete "snapshot_delete" ADMINS
    SnapshotDownload "snapshot_download" ADMINS
    SnapshotGet "snapshot_get" ADMINS
    SnapshotList "snapshot_list" ADMINS
    SnapshotRestore "snapshot_restore" ADMINS
    SnapshotStatusUpdate "snapshot_status_update" ADMINS
    SnapshotUpload "snapshot_upload" ADMINS
    SslGet "ssl_get" ADMINS
    SslSet "ssl_set" ADMINS
    StageConfigure "stage_configure" ADMINS
    StageEditMode "stage_edit_mode" OPERATORS
    StageInstallWidgets "stage_install_widgets" ADMINS
    StageMaintenanceMode "stage_maintenance_mode" ADMINS
    StageServicesStatus "stage_services_status" ADMINS
    StageTemplateManagement "stage_template_management" ADMINS
    StatusGet "status_get" ALL_ROLES
    TenantAddGroup "tenant_add_group" ADMINS
    TenantAddUser "tenant_add_user" ADMINS
    TenantCreate "tenant_create" ADMINS
    TenantDelete "tenant_delete" ADMINS
    TenantGet "tenant_get" OPERATORS
    TenantList "tenant_list" ALL_ROLES
    TenantListGetData "tenant_list_get_data" ADMINS
    TenantRabbitmqCredentials "tenant_rabbitmq_credentials" OPERATORS
    TenantRemoveGroup "tenant_remove_group" ADMINS
    TenantRemoveUser "tenant_remove_user" ADMINS
    TenantUpdateGroup "tenant_update_group" ADMINS
    TenantUpdateUser "tenant_update_user" ADMINS
    TokenGet "token_get" ALL_ROLES
    UserCreate "user_create" ADMINS
    UserDelete "user_delete" ADMINS
    UserGet "user_get" ADMINS
    UserGetSelf "user_get_self" ALL_ROLES
    UserGroupAddUser "user_group_add_user" ADMINS
    UserGroupCreate "user_group_create" ADMINS
    UserGroupDelete "user_group_delete" ADMINS
    UserGroupGet "user_group_get" ADMINS
    UserGroupList "user_group_list" ADMINS
    UserGroupRemoveUser "user_group_remove_user" ADMINS
    UserGroupUpdate "user_group_update" ADMINS
    UserList "user_list" ADMINS
    UserSetActivated "user_set_activated" ADMINS
    UserToken "user_token" ADMINS
    UserUnlock "user_unlock" ADMINS
    UserUpdate "user_update" ADMINS
    VersionGet "version_get" ALL_ROLES
    WebhookCreate "webhook_create" MANAGERS
    WebhookDelete "webhook_delete" MANAGERS
    WebhookList "webhook_list" MANAGERS
    WidgetCustomAdmin "widget_custom_admin" MANAGERS
}

impl Permission {
    /// The permissions with which a user brings code into a tenant. That code can print the tenant's secrets, so only
    /// the holders of one of these permissions see the values of secrets.
    pub const UPLOADS_CODE: [Self; 3] = [
        Self::BlueprintUpload,
        Self::PluginUpload,
        Self::ExecutionOperationInputs,
    ];

    /// Returns the permission with this name in the API.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|permission| permission.name() == name)
    }
}

impl std::fmt::Display for Permission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::Permission::*;
    use super::*;

    /// The change stream only checks `event_list`, so the other list permissions must have the same roles.
    #[test]
    fn event_list_roles_can_list_related_resources() {
        let related = [DeploymentList, ExecutionList, NodeInstanceList, Operations];
        assert_eq!(related.map(Permission::default_roles), [EventList.default_roles(); 4]);
    }

    #[test]
    fn the_table_is_sorted_and_names_known_roles() {
        assert!(Permission::ALL.is_sorted_by_key(|permission| permission.name()));
        let known = |role: &&str| ROLES.iter().any(|known| known.name == *role);
        for permission in Permission::ALL {
            assert!(permission.default_roles().iter().all(known));
            assert_eq!(Permission::from_name(permission.name()), Some(*permission));
        }
    }
}
