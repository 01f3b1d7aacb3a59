//! DSL versions (docs/reference/language.md#versions).

use crate::diagnostic::closest_name;
use crate::{BlueprintError, plan};

/// The DSL name with which every version string starts.
const DSL_NAME: &str = "cloudify_dsl";
const MAX_MINOR_VERSION: u32 = 5;

/// Returns the minor version of a version string, or `None` if the version is not supported.
pub(crate) fn parse_minor_version(name: &str) -> Option<u32> {
    (0..=MAX_MINOR_VERSION).find(|minor| name.strip_prefix(DSL_NAME) == Some(&format!("_1_{minor}")))
}

/// Returns the error for an unsupported version, and a suggested version.
pub(crate) fn version_error(name: &str) -> (BlueprintError, Option<String>) {
    let known: Vec<String> = (0..=MAX_MINOR_VERSION)
        .map(|minor| format!("{DSL_NAME}_1_{minor}"))
        .collect();
    let message = format!(
        "Unexpected tosca_definitions_version {name}; Currently supported versions are: {}",
        known.join(", ")
    );
    let suggestion = closest_name(name, known.iter().map(String::as_str));
    (
        BlueprintError::logic(29, message, "tosca_definitions_version"),
        suggestion,
    )
}

/// Returns the version in the form that plans use.
pub(crate) fn plan_version(name: &str, minor: u32) -> plan::Version {
    plan::Version {
        raw: name.into(),
        definitions_name: DSL_NAME.into(),
        definitions_version: (1, minor),
    }
}
