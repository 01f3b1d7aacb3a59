//! Selects a Python interpreter that can install a plugin's wheels. Does no I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use conclave_types::Package;

/// The Python version that Cloudify's library targets. If a plugin specifies no version, the closest interpreter is
/// preferred.
pub(crate) const DEFAULT_PYTHON_VERSION: Version = Version(3, 11);

/// A Python major and minor version, which is all that matters to wheels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Version(pub(crate) u32, pub(crate) u32);

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.0, self.1)
    }
}

impl Version {
    /// Parses `py311`, `cp36`, `py3.11` and `3.11`. `py3` is parsed as 3.0.
    fn parse(text: &str) -> Option<Self> {
        let digits = text.trim_start_matches(|c: char| c.is_ascii_alphabetic());
        let (major, minor) = match digits.split_once('.') {
            Some(parts) => parts,
            None => digits.split_at_checked(1)?,
        };
        let minor = if minor.is_empty() { "0" } else { minor };
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }

    pub(crate) fn distance(self, other: Self) -> u32 {
        self.0.abs_diff(other.0) * 1000 + self.1.abs_diff(other.1)
    }
}

/// A Python interpreter on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Interpreter {
    pub(crate) path: PathBuf,
    pub(crate) version: Version,
    /// The CPU architecture, such as `x86_64` or `aarch64`.
    pub(crate) machine: String,
}

impl Interpreter {
    /// Returns whether the interpreter can install a wheel with this file name
    /// (`name-version[-build]-python-abi-platform.whl`).
    fn can_install(&self, wheel: &str) -> bool {
        let stem = wheel.strip_suffix(".whl").unwrap_or(wheel);
        let mut tags = stem.rsplitn(4, '-');
        let (Some(platforms), Some(abis), Some(pythons), Some(_)) =
            (tags.next(), tags.next(), tags.next(), tags.next())
        else {
            return false;
        };
        platforms.split('.').any(|platform| self.supports_platform(platform))
            && pythons
                .split('.')
                .any(|python| abis.split('.').any(|abi| self.supports_python_abi(python, abi)))
    }

    fn supports_platform(&self, platform: &str) -> bool {
        let linux = platform.starts_with("manylinux") || platform.starts_with("linux");
        platform == "any" || (linux && platform.ends_with(&format!("_{}", self.machine)))
    }

    fn supports_python_abi(&self, python: &str, abi: &str) -> bool {
        let Some(version) = Version::parse(python) else {
            return false;
        };
        let is_compatible = version.0 == self.version.0 && version.1 <= self.version.1;
        match abi {
            "none" if python.starts_with("py") => is_compatible,
            "abi3" => is_compatible,
            _ => version == self.version,
        }
    }

    /// Returns a wheel that prevents the installation of a package: it is incompatible, and its distribution has no
    /// compatible wheel.
    fn incompatible_wheel<'a>(&self, package: &'a Package) -> Option<&'a str> {
        // A wagon for several Pythons has wheels that only some of them need. Pip knows which ones.
        let is_built_for_others_too =
            listed_versions(package).len() > 1 && listed_versions(package).contains(&self.version);
        let mut compatible: BTreeMap<String, (bool, &str)> = BTreeMap::new();
        for wheel in &package.wheels {
            if is_built_for_others_too && self.is_for_another_python(wheel, package) {
                continue;
            }
            // Projects change the spelling of their names: `MarkupSafe`, `markupsafe`.
            let name = wheel
                .split('-')
                .next()
                .unwrap_or_default()
                .to_lowercase()
                .replace('.', "_");
            compatible.entry(name).or_insert((false, wheel)).0 |= self.can_install(wheel);
        }
        compatible
            .values()
            .find(|(compatible, _)| !compatible)
            .map(|(_, wheel)| *wheel)
    }

    /// Returns whether this machine could install a wheel, but only with another of the package's Python versions.
    fn is_for_another_python(&self, wheel: &str, package: &Package) -> bool {
        let suits = |version| {
            Self {
                version,
                ..self.clone()
            }
            .can_install(wheel)
        };
        !self.can_install(wheel) && listed_versions(package).into_iter().any(suits)
    }
}

fn listed_versions(package: &Package) -> Vec<Version> {
    let versions = package.python_versions.iter();
    versions.filter_map(|text| Version::parse(text)).collect()
}

/// Selects an interpreter that can install all wheels of a package. Prefers the newest version that the wagon lists,
/// and otherwise takes the closest one.
///
/// # Errors
/// Returns a message with the required and the available versions if no interpreter is compatible.
pub(crate) fn select_interpreter<'a>(
    package: &Package,
    interpreters: &'a [Interpreter],
) -> Result<&'a Interpreter, String> {
    let listed = listed_versions(package);
    let target = listed.iter().max().copied().unwrap_or(DEFAULT_PYTHON_VERSION);
    let candidates = interpreters
        .iter()
        .filter(|interpreter| interpreter.incompatible_wheel(package).is_none());
    let best = candidates.max_by_key(|interpreter| {
        let is_listed = listed.contains(&interpreter.version);
        (is_listed, std::cmp::Reverse(interpreter.version.distance(target)))
    });
    best.ok_or_else(|| {
        let list = |items: Vec<String>| {
            if items.is_empty() {
                "none".to_owned()
            } else {
                items.join(", ")
            }
        };
        let available = interpreters
            .iter()
            .map(|candidate| format!("{} ({})", candidate.version, candidate.path.display()))
            .collect();
        let incompatible_wheel = interpreters
            .iter()
            .find_map(|candidate| candidate.incompatible_wheel(package));
        let incompatible_wheel =
            incompatible_wheel.map_or_else(String::new, |wheel| format!("; they can't install {wheel}"));
        format!(
            "plugin {} {} requires Python {}, but this machine has {}{incompatible_wheel}. Install a compatible \
             Python, or add it to `operations.interpreters` in the node's configuration",
            package.name,
            package.version,
            list(listed.iter().map(Version::to_string).collect()),
            list(available),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interpreters(versions: &[u32]) -> Vec<Interpreter> {
        let interpreter = |minor: &u32| Interpreter {
            path: format!("/usr/bin/python3.{minor}").into(),
            version: Version(3, *minor),
            machine: "x86_64".into(),
        };
        versions.iter().map(interpreter).collect()
    }

    fn package(listed: &[&str], wheels: &[&str]) -> Package {
        let texts = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect();
        Package {
            name: "p".into(),
            version: "1.0".into(),
            python_versions: texts(listed),
            wheels: texts(wheels),
            ..Package::default()
        }
    }

    #[test]
    fn newest_version_listed_by_wagon_is_selected() {
        let available = interpreters(&[6, 9, 11, 13]);
        let chosen = |listed: &[&str], wheels: &[&str]| {
            select_interpreter(&package(listed, wheels), &available).map(|interpreter| interpreter.version.1)
        };
        let pure = "a-1-py2.py3-none-any.whl";
        assert_eq!(chosen(&["py36", "py311"], &[pure]), Ok(11));
        assert_eq!(chosen(&["3.9"], &[pure]), Ok(9));
        assert_eq!(
            chosen(&["py310"], &[pure]),
            Ok(11),
            "the closest version is used if all wheels are compatible"
        );
        assert_eq!(chosen(&[], &[pure]), Ok(11));
        assert_eq!(
            chosen(&["py311"], &["b-1-cp36-cp36m-manylinux1_x86_64.whl"]),
            Ok(6),
            "wheel tags override the listed versions"
        );
        assert_eq!(
            chosen(
                &["py39"],
                &["c-1-cp37-abi3-manylinux_2_17_x86_64.manylinux2014_x86_64.whl"]
            ),
            Ok(9)
        );
        let both = ["b-1-cp36-cp36m-linux_x86_64.whl", "b-1-cp39-cp39-linux_x86_64.whl"];
        assert_eq!(chosen(&["py36", "py39"], &both), Ok(9));
    }

    #[test]
    fn wagon_for_several_pythons_is_installed_with_any_of_them() {
        let wheels = [
            "MarkupSafe-2.0.1-cp36-cp36m-manylinux1_x86_64.whl",
            "markupsafe-3.0.2-cp311-cp311-manylinux2014_x86_64.whl",
            "immutables-0.19-cp36-cp36m-manylinux1_x86_64.whl",
        ];
        for minor in [6, 11] {
            select_interpreter(&package(&["py36", "py311"], &wheels), &interpreters(&[minor])).unwrap();
        }
        select_interpreter(&package(&["py36", "py311"], &wheels), &interpreters(&[9])).unwrap_err();
    }

    #[test]
    fn incompatible_wheel_error_explains_the_problem() {
        let available = interpreters(&[11]);
        let rejection = |wheel: &str| select_interpreter(&package(&["py36"], &[wheel]), &available).unwrap_err();
        let message = rejection("b-1-cp36-cp36m-manylinux1_x86_64.whl");
        for part in [
            "p 1.0",
            "Python 3.6",
            "3.11 (/usr/bin/python3.11)",
            "b-1-cp36",
            "operations.interpreters",
        ] {
            assert!(message.contains(part), "{message}");
        }
        for wheel in [
            "b-1-cp311-cp311-win_amd64.whl",
            "b-1-cp311-cp311-manylinux1_aarch64.whl",
            "b.whl",
        ] {
            assert!(rejection(wheel).contains(wheel));
        }
        assert!(
            select_interpreter(&package(&[], &[]), &[])
                .unwrap_err()
                .contains("this machine has none")
        );
    }
}
