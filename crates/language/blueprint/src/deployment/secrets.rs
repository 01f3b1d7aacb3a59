//! Checks that the secrets that a plan refers to by a literal name exist.

use indexmap::IndexSet;

use super::ManagerLookup;
use crate::functions::{Arguments, Call, ValuePath, for_each_call, for_each_scan_target};
use crate::{BlueprintError, ErrorClass, Plan};

/// Looks up every secret that a call refers to by a literal name. If `runtime_only` is set, the input values still
/// contain calls and are scanned too.
///
/// # Errors
/// One error that lists all missing secrets, or an error of another class if secrets are not supported.
pub(super) fn check(plan: &Plan, lookup: &dyn ManagerLookup, runtime_only: bool) -> Result<(), BlueprintError> {
    let mut missing = Vec::new();
    for name in names(plan, runtime_only) {
        match lookup.has_secret(&name)? {
            Some(true) => {}
            Some(false) => missing.push(name),
            None => {
                let message = "The get_secret intrinsic function is not supported";
                return Err(BlueprintError::new(ErrorClass::UnsupportedGetSecret, message, ""));
            }
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    let message = format!("Required secrets: [{}] don't exist in this tenant", missing.join(", "));
    Err(BlueprintError::new(ErrorClass::UnknownSecret, message, ""))
}

fn names(plan: &Plan, runtime_only: bool) -> IndexSet<String> {
    let mut names = IndexSet::new();
    let mut collect_name = |call: &Call<'_>| {
        if let Ok(Arguments::Secret { name, .. }) = Arguments::parse(call)
            && let Some(name) = name.as_str()
        {
            names.insert(name.to_owned());
        }
    };
    for_each_scan_target(plan, &mut |scan_target| {
        for_each_call(scan_target.values, &scan_target.location, &mut |_, call, _| {
            collect_name(call)
        })
    });
    // These values are only evaluated when operations run, so the scan above does not cover them.
    let mut unscanned = vec![&plan.resource_tags];
    if runtime_only {
        unscanned.push(&plan.inputs);
    }
    let plugins = [
        &plan.deployment_plugins_to_install,
        &plan.workflow_plugins_to_install,
        &plan.host_agent_plugins_to_install,
    ];
    let properties = plugins.into_iter().flat_map(|plugins| plugins.iter());
    unscanned.extend(properties.filter_map(|plugin| plugin.0.get("properties")?.as_map()));
    for values in unscanned {
        for_each_call(values, &ValuePath::Root(&[]), &mut |_, call, _| collect_name(call));
    }
    names
}
