//! The built-in type definitions, looked up by import name (docs/reference/language.md#built-in-types).

/// The types for the newest DSL version.
const TYPES_1_5: &str = include_str!("../types/types.yaml");
const TYPES_1_4: &str = include_str!("../types/types_1_4.yaml");
const TYPES_1_3: &str = include_str!("../types/types_1_3.yaml");
const DIAMOND_DECLARATION: &str = include_str!("../types/diamond_plugin.yaml");

/// The import path that blueprints use for the built-in types.
pub(crate) const TYPES: &str = "cloudify/types/types.yaml";
const NAME_1_4: &str = "cloudify/types/types_1_4.yaml";
const NAME_1_3: &str = "cloudify/types/types_1_3.yaml";
/// The plugin that agents implement, and the name of its built-in declaration.
pub(crate) const DIAMOND_PACKAGE: &str = "cloudify-diamond-plugin";
pub(crate) const DIAMOND_FILE: &str = "cloudify/plugins/diamond.yaml";

/// Returns the contents of the built-in file with this name.
pub(crate) fn file_contents(name: &str) -> Option<&'static str> {
    match name {
        TYPES => Some(TYPES_1_5),
        NAME_1_4 => Some(TYPES_1_4),
        NAME_1_3 => Some(TYPES_1_3),
        DIAMOND_FILE => Some(DIAMOND_DECLARATION),
        _ => None,
    }
}

/// Returns the built-in file that the file server has at this path, which is an import name or the path of a
/// public URL.
pub fn builtin_types_at(path: &str) -> Option<&'static str> {
    file_contents(file_name_for_url(&format!("https://cloudify.co/{path}")).unwrap_or(path))
}

/// Returns whether the built-in types define this name.
pub(crate) fn defines(name: &str) -> bool {
    let is_definition = |line: &str| {
        let rest = line.strip_prefix("  ").and_then(|line| line.strip_prefix(name));
        rest.is_some_and(|rest| rest.starts_with(':'))
    };
    name.starts_with("cloudify.") && TYPES_1_5.lines().any(is_definition)
}

/// Maps a public URL of Cloudify's types or of the Diamond plugin to the matching built-in file. The URL contains a
/// release number.
pub(crate) fn file_name_for_url(url: &str) -> Option<&'static str> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"))?;
    let rest = rest.strip_prefix("www.").unwrap_or(rest);
    let rest = ["getcloudify.org/spec/", "cloudify.co/spec/"]
        .into_iter()
        .find_map(|prefix| rest.strip_prefix(prefix))?;
    if rest.starts_with("diamond-plugin/") && rest.ends_with("/plugin.yaml") {
        return Some(DIAMOND_FILE);
    }
    let (release, file) = rest.strip_prefix("cloudify/")?.split_once('/')?;
    let mut numbers = release.split('.').map(|part| part.parse::<u32>().unwrap_or(0));
    let release = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    match file {
        "types_1_3.yaml" => Some(NAME_1_3),
        "types_1_4.yaml" => Some(NAME_1_4),
        "types.yaml" if release >= (7, 0) => Some(TYPES),
        "types.yaml" if release >= (6, 4) => Some(NAME_1_4),
        "types.yaml" => Some(NAME_1_3),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defines_recognizes_builtin_type_names() {
        assert!(defines("cloudify.nodes.Root") && defines("cloudify.relationships.contained_in"));
        assert!(!defines("cloudify.nodes.Roo") && !defines("install"));
    }

    #[test]
    fn public_urls_map_to_the_types_of_their_release() {
        for (url, name) in [
            (
                "http://www.getcloudify.org/spec/cloudify/4.6/types.yaml",
                Some(NAME_1_3),
            ),
            ("https://cloudify.co/spec/cloudify/6.4.0/types.yaml", Some(NAME_1_4)),
            ("https://cloudify.co/spec/cloudify/7.0.0/types.yaml", Some(TYPES)),
            ("https://cloudify.co/spec/aws-plugin/1.0/plugin.yaml", None),
            (
                "http://www.getcloudify.org/spec/diamond-plugin/1.3.17/plugin.yaml",
                Some(DIAMOND_FILE),
            ),
            ("https://example.org/types.yaml", None),
        ] {
            assert_eq!(file_name_for_url(url), name, "{url}");
        }
    }
}
