//! Parses paths under `/resources` and determines their access rules (docs/security/permissions.md#visibility).
//! Performs no I/O.

use conclave_filesync::FilePath;
use percent_encoding::percent_decode_str;

/// Top-level directories that every authenticated user may read.
const AUTHENTICATED_AREAS: [&[u8]; 5] = [
    b"global-resources",
    b"spec",
    b"cloudify",
    b"packages",
    b"authenticators",
];
/// Top-level directories that only administrators may read, because the API restricts the same files to them.
const ADMIN_AREAS: [&[u8]; 2] = [b"snapshots", b"log_bundles"];
/// Top-level directory that needs no authentication, because agents download their binary before they have credentials.
const PUBLIC_AREA: &[u8] = b"cloudify_agent";

/// The rule that decides which callers may read a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReadAccess {
    /// No authentication is required.
    Public,
    /// Any authenticated user.
    Authenticated,
    /// Administrators only.
    Administrators,
    /// Users with the read permission in this tenant.
    InTenant(String),
    /// Users who can see the resource with this name. The name is `None` for the parent directory of all such
    /// resources.
    Resource(ResourceKind, Option<String>),
}

/// The kind of resource that files belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ResourceKind {
    /// Plugins of all tenants.
    Plugins,
    /// Blueprints of this tenant.
    Blueprints(String),
    /// Deployments of this tenant.
    Deployments(String),
}

/// A path in the resource tree, with its access rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResourcePath {
    pub(crate) path: FilePath,
    pub(crate) read_access: ReadAccess,
    /// Whether the path ended in a slash and so refers to a directory.
    pub(crate) is_dir: bool,
}

impl ResourcePath {
    /// Parses the percent-encoded part of a URI after `/resources/`. Returns `None` both for an invalid path and for
    /// one that no caller may read, because the response must not distinguish the two.
    pub(crate) fn parse(encoded: &str) -> Option<Self> {
        let decoded: Vec<u8> = percent_decode_str(encoded).collect();
        let (name, is_dir) = match decoded.strip_suffix(b"/") {
            Some(name) => (name, true),
            None => (decoded.as_slice(), false),
        };
        // `FilePath::new` rejects `..`, empty components and NUL bytes, so the path cannot escape the tree.
        Self::from_path(FilePath::new(name).ok()?, is_dir)
    }

    /// Returns whether this is the root directory of one deployment.
    pub(crate) fn is_deployment_root(&self) -> bool {
        self.is_dir
            && matches!(self.read_access, ReadAccess::Resource(ResourceKind::Deployments(_), _))
            && self.path.as_bytes().split(|byte| *byte == b'/').count() == 3
    }

    /// Determines the access rule for a path in the tree.
    pub(crate) fn from_path(path: FilePath, is_dir: bool) -> Option<Self> {
        let mut parts = path.as_bytes().split(|byte| *byte == b'/');
        let area = parts.next()?;
        // Components that name a tenant or a resource must be valid UTF-8.
        let mut name = || {
            parts
                .next()
                .map(|part| String::from_utf8(part.to_vec()))
                .transpose()
                .ok()
        };
        let read_access = match area {
            b"tenant-resources" => ReadAccess::InTenant(name()??),
            b"blueprints" | b"uploaded-blueprints" => ReadAccess::Resource(ResourceKind::Blueprints(name()??), name()?),
            b"deployments" => ReadAccess::Resource(ResourceKind::Deployments(name()??), name()?),
            b"plugins" => ReadAccess::Resource(ResourceKind::Plugins, name()?),
            PUBLIC_AREA => ReadAccess::Public,
            _ if AUTHENTICATED_AREAS.contains(&area) => ReadAccess::Authenticated,
            _ if ADMIN_AREAS.contains(&area) => ReadAccess::Administrators,
            _ => return None,
        };
        Some(Self {
            path,
            read_access,
            is_dir,
        })
    }

    /// Returns the tenant that the path names.
    pub(crate) fn tenant(&self) -> Option<&str> {
        match &self.read_access {
            ReadAccess::InTenant(tenant)
            | ReadAccess::Resource(ResourceKind::Blueprints(tenant) | ResourceKind::Deployments(tenant), _) => {
                Some(tenant)
            }
            _ => None,
        }
    }

    /// Returns the tenant in which a caller needs write permission, or `None` if the path is read-only. Only the files
    /// and the directory of a single deployment are writable.
    pub(crate) fn writable_tenant(&self) -> Option<&str> {
        let is_inside_deployment = self.path.as_bytes().split(|byte| *byte == b'/').count() > 3;
        match &self.read_access {
            ReadAccess::Resource(ResourceKind::Deployments(tenant), _)
                if is_inside_deployment || self.is_deployment_root() =>
            {
                Some(tenant)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read_access(path: &str) -> Option<ReadAccess> {
        ResourcePath::parse(path).map(|parsed| parsed.read_access)
    }

    #[test]
    fn path_identifies_the_owning_resource() {
        let expected = |kind: fn(String) -> ResourceKind, name: Option<&str>| {
            Some(ReadAccess::Resource(kind("t".into()), name.map(str::to_owned)))
        };
        assert_eq!(
            read_access("blueprints/t/b/x.yaml"),
            expected(ResourceKind::Blueprints, Some("b"))
        );
        assert_eq!(
            read_access("uploaded-blueprints/t/b/b.zip"),
            expected(ResourceKind::Blueprints, Some("b"))
        );
        assert_eq!(
            read_access("uploaded-blueprints/t/"),
            expected(ResourceKind::Blueprints, None)
        );
        assert_eq!(
            read_access("deployments/t/d/x"),
            expected(ResourceKind::Deployments, Some("d"))
        );
        assert_eq!(
            read_access("plugins/p/x.wgn"),
            Some(ReadAccess::Resource(ResourceKind::Plugins, Some("p".into())))
        );
        assert_eq!(
            read_access("tenant-resources/t/x"),
            Some(ReadAccess::InTenant("t".into()))
        );
        assert_eq!(
            read_access("tenant%2Dresources/t%20t/x"),
            Some(ReadAccess::InTenant("t t".into()))
        );
        assert_eq!(
            (read_access("tenant-resources"), read_access("blueprints/%ff/x")),
            (None, None)
        );
    }

    #[test]
    fn top_level_dir_determines_read_access() {
        assert_eq!(read_access("global-resources/x"), Some(ReadAccess::Authenticated));
        assert_eq!(read_access("snapshots/s/s.zip"), Some(ReadAccess::Administrators));
        assert_eq!(read_access("cloudify_agent/x"), Some(ReadAccess::Public));
        assert_eq!(read_access("passwords"), None);
        assert_eq!(read_access("workdirs/t/d/1"), None);
        assert_eq!(read_access("directory-packs/0-a"), None);
    }

    #[test]
    fn path_traversal_is_rejected() {
        for path in [
            "global-resources/../../etc/passwd",
            "global-resources/%2e%2e/%2e%2e/etc/passwd",
            "global-resources/..%2f..%2fsnapshots/x",
            "global-resources/%252e%252e/x%00",
            "tenant-resources/../snapshots/s/s.zip",
            "tenant-resources//x",
            "/etc/passwd",
            "global-resources/./x",
            "",
            "/",
        ] {
            assert_eq!(ResourcePath::parse(path), None, "{path}");
        }
    }

    #[test]
    fn only_deployment_files_are_writable() {
        let writable =
            |path: &str| ResourcePath::parse(path).and_then(|parsed| parsed.writable_tenant().map(str::to_owned));
        assert_eq!(writable("deployments/t/d/x"), Some("t".into()));
        assert_eq!(writable("deployments/t/d/"), Some("t".into()));
        assert_eq!(writable("deployments/t/d"), None);
        assert_eq!(writable("deployments/t"), None);
        assert_eq!(writable("blueprints/t/b/x"), None);
        assert_eq!(writable("global-resources/a/b/c"), None);
    }

    proptest! {
        /// For any input, a parsed path stays inside its top-level directory, and a tenant's path stays inside that
        /// tenant.
        #[test]
        fn parsed_path_stays_inside_its_access_scope(
            path in "(blueprints|deployments|snapshots|cloudify_agent|x)?[/.%2efa-c]{0,20}"
        ) {
            if let Some(parsed) = ResourcePath::parse(&path) {
                let text = String::from_utf8_lossy(parsed.path.as_bytes()).into_owned();
                prop_assert!(!text.split('/').any(|part| part == ".." || part == "." || part.is_empty()));
                if let ReadAccess::Resource(ResourceKind::Blueprints(tenant) | ResourceKind::Deployments(tenant), _) =
                    &parsed.read_access
                {
                    prop_assert_eq!(text.split('/').nth(1), Some(tenant.as_str()));
                }
            }
        }
    }
}
