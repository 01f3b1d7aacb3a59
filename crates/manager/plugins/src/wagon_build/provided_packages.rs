//! Cloudify's own packages, which a plugin gets from the base environment and never from an index.

/// Cloudify has not published all of these names, so a stranger could.
pub(super) const PROVIDED_PACKAGES: [&str; 9] = [
    "cloudify-common",
    "cloudify-mgmtworker",
    "cloudify-types",
    "fusion-common",
    "fusion-mgmtworker",
    // Cloudify 4.4 merged these into cloudify-common.
    "cloudify-dsl-parser",
    "cloudify-plugins-common",
    "cloudify-rest-client",
    "cloudify-script-plugin",
];

pub(super) fn is_provided(name: &str) -> bool {
    let parts: Vec<&str> = name.split(['-', '_', '.']).filter(|part| !part.is_empty()).collect();
    PROVIDED_PACKAGES.contains(&parts.join("-").to_lowercase().as_str())
}
