//! What a path of `/resources` is, and who may do what there (docs/permissions.md#visibility). Pure.

use conclave_filesync::FilePath;
use percent_encoding::percent_decode_str;

/// Whoever may log in may read these.
const OF_ALL: [&[u8]; 5] = [
    b"global-resources",
    b"spec",
    b"cloudify",
    b"packages",
    b"authenticators",
];
/// What the API hands out to administrators alone is not to be had here by others.
const OF_ADMINISTRATORS: [&[u8]; 2] = [b"snapshots", b"log_bundles"];
/// Agents fetch themselves before they have credentials.
const OPEN: &[u8] = b"cloudify_agent";

/// Who may read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Readers {
    /// Everybody.
    Anybody,
    /// Whoever has logged in.
    LoggedIn,
    /// Administrators.
    Administrators,
    /// Whoever may in this tenant.
    InTenant(String),
    /// Whoever sees the one of this name; nobody is named by a folder that holds all of them.
    Of(Things, Option<String>),
}

/// What files belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Things {
    /// Of all tenants.
    Plugins,
    /// Of a tenant.
    Blueprints(String),
    /// Of a tenant.
    Deployments(String),
}

/// A place of the tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) path: FilePath,
    pub(crate) readers: Readers,
    /// A folder is meant: the path ended in a slash.
    pub(crate) as_folder: bool,
}

impl Place {
    /// From what follows `/resources/` in a URI, still encoded. `None` for what can be no place, or none that anybody may see: an answer
    /// must not tell the two apart.
    pub(crate) fn of(encoded: &str) -> Option<Self> {
        let decoded: Vec<u8> = percent_decode_str(encoded).collect();
        let (name, as_folder) = match decoded.strip_suffix(b"/") {
            Some(name) => (name, true),
            None => (decoded.as_slice(), false),
        };
        // It refuses `..`, empty parts and zero bytes: nothing outside of the tree has a name.
        Self::at(FilePath::new(name).ok()?, as_folder)
    }

    /// Whether the whole folder of one deployment is meant.
    pub(crate) fn is_deployment(&self) -> bool {
        self.as_folder
            && matches!(self.readers, Readers::Of(Things::Deployments(_), _))
            && self.path.as_bytes().split(|byte| *byte == b'/').count() == 3
    }

    /// From a path of the tree.
    pub(crate) fn at(path: FilePath, as_folder: bool) -> Option<Self> {
        let mut parts = path.as_bytes().split(|byte| *byte == b'/');
        let area = parts.next()?;
        // The parts that name something are text.
        let mut name = || {
            parts
                .next()
                .map(|part| String::from_utf8(part.to_vec()))
                .transpose()
                .ok()
        };
        let readers = match area {
            b"tenant-resources" => Readers::InTenant(name()??),
            b"blueprints" | b"uploaded-blueprints" => Readers::Of(Things::Blueprints(name()??), name()?),
            b"deployments" => Readers::Of(Things::Deployments(name()??), name()?),
            b"plugins" => Readers::Of(Things::Plugins, name()?),
            OPEN => Readers::Anybody,
            _ if OF_ALL.contains(&area) => Readers::LoggedIn,
            _ if OF_ADMINISTRATORS.contains(&area) => Readers::Administrators,
            _ => return None,
        };
        Some(Self {
            path,
            readers,
            as_folder,
        })
    }

    /// The tenant in which it may be written, where anybody may write at all: the files of one deployment, or its directory.
    pub(crate) fn writable_in(&self) -> Option<&str> {
        let deep = self.path.as_bytes().split(|byte| *byte == b'/').count() > 3;
        match &self.readers {
            Readers::Of(Things::Deployments(tenant), _) if deep || self.is_deployment() => Some(tenant),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn readers(path: &str) -> Option<Readers> {
        Place::of(path).map(|place| place.readers)
    }

    #[test]
    fn files_belong_to_what_their_path_names() {
        let of = |things: fn(String) -> Things, name: Option<&str>| {
            Some(Readers::Of(things("t".into()), name.map(str::to_owned)))
        };
        assert_eq!(readers("blueprints/t/b/x.yaml"), of(Things::Blueprints, Some("b")));
        assert_eq!(
            readers("uploaded-blueprints/t/b/b.zip"),
            of(Things::Blueprints, Some("b"))
        );
        assert_eq!(readers("uploaded-blueprints/t/"), of(Things::Blueprints, None));
        assert_eq!(readers("deployments/t/d/x"), of(Things::Deployments, Some("d")));
        assert_eq!(
            readers("plugins/p/x.wgn"),
            Some(Readers::Of(Things::Plugins, Some("p".into())))
        );
        assert_eq!(readers("tenant-resources/t/x"), Some(Readers::InTenant("t".into())));
        assert_eq!(
            readers("tenant%2Dresources/t%20t/x"),
            Some(Readers::InTenant("t t".into()))
        );
        assert_eq!((readers("tenant-resources"), readers("blueprints/%ff/x")), (None, None));
    }

    #[test]
    fn areas_have_their_readers() {
        assert_eq!(readers("global-resources/x"), Some(Readers::LoggedIn));
        assert_eq!(readers("snapshots/s/s.zip"), Some(Readers::Administrators));
        assert_eq!(readers("cloudify_agent/x"), Some(Readers::Anybody));
        assert_eq!(readers("passwords"), None);
        assert_eq!(readers(&conclave_workdirs::stored_path("t", "d", 1)), None);
    }

    #[test]
    fn no_way_leads_out() {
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
            assert_eq!(Place::of(path), None, "{path}");
        }
    }

    #[test]
    fn only_files_of_a_deployment_are_written() {
        let writable = |path: &str| Place::of(path).and_then(|place| place.writable_in().map(str::to_owned));
        assert_eq!(writable("deployments/t/d/x"), Some("t".into()));
        assert_eq!(writable("deployments/t/d/"), Some("t".into()));
        assert_eq!(writable("deployments/t/d"), None);
        assert_eq!(writable("deployments/t"), None);
        assert_eq!(writable("blueprints/t/b/x"), None);
        assert_eq!(writable("global-resources/a/b/c"), None);
    }

    proptest! {
        /// Whatever is asked for: a place lies in its area, and a tenant's place lies in its tenant.
        #[test]
        fn a_place_lies_where_its_readers_are_asked(path in "(blueprints|deployments|snapshots|cloudify_agent|x)?[/.%2efa-c]{0,20}") {
            if let Some(place) = Place::of(&path) {
                let text = String::from_utf8_lossy(place.path.as_bytes()).into_owned();
                prop_assert!(!text.split('/').any(|part| part == ".." || part == "." || part.is_empty()));
                if let Readers::Of(Things::Blueprints(tenant) | Things::Deployments(tenant), _) = &place.readers {
                    prop_assert_eq!(text.split('/').nth(1), Some(tenant.as_str()));
                }
            }
        }
    }
}
