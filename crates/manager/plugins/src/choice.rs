//! Which interpreter a plugin's wheels can be installed by. Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use conclave_types::Package;

/// What the base environment's library was made for; interpreters near it are preferred where a plugin leaves the choice.
pub(crate) const USUAL: Version = Version(3, 11);

/// A version of Python, as far as it matters to wheels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Version(pub(crate) u32, pub(crate) u32);

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.0, self.1)
    }
}

impl Version {
    /// Reads `py311`, `cp36`, `py3.11` and `3.11`; `py3` is 3.0.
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

/// An interpreter of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Interpreter {
    pub(crate) path: PathBuf,
    pub(crate) version: Version,
    /// `x86_64`, `aarch64`, …
    pub(crate) machine: String,
}

impl Interpreter {
    /// Whether it can install a wheel of this file name (`name-version[-build]-python-abi-platform.whl`).
    fn takes(&self, wheel: &str) -> bool {
        let stem = wheel.strip_suffix(".whl").unwrap_or(wheel);
        let mut tags = stem.rsplitn(4, '-');
        let (Some(platforms), Some(abis), Some(pythons), Some(_)) =
            (tags.next(), tags.next(), tags.next(), tags.next())
        else {
            return false;
        };
        platforms.split('.').any(|platform| self.is_on(platform))
            && pythons
                .split('.')
                .any(|python| abis.split('.').any(|abi| self.speaks(python, abi)))
    }

    fn is_on(&self, platform: &str) -> bool {
        let linux = platform.starts_with("manylinux") || platform.starts_with("linux");
        platform == "any" || (linux && platform.ends_with(&format!("_{}", self.machine)))
    }

    fn speaks(&self, python: &str, abi: &str) -> bool {
        let Some(version) = Version::parse(python) else {
            return false;
        };
        let reaches = version.0 == self.version.0 && version.1 <= self.version.1;
        match abi {
            "none" if python.starts_with("py") => reaches,
            "abi3" => reaches,
            _ => version == self.version,
        }
    }

    /// The wheel that keeps a package from being installed: one that fits nowhere, and nobody stands in for.
    fn hindrance<'a>(&self, package: &'a Package) -> Option<&'a str> {
        // A wagon may bring one distribution for several interpreters.
        let mut fits: BTreeMap<&str, (bool, &str)> = BTreeMap::new();
        for wheel in &package.wheels {
            let name = wheel.split('-').next().unwrap_or_default();
            let entry = fits.entry(name).or_insert((false, wheel));
            entry.0 |= self.takes(wheel);
        }
        fits.values().find(|(fits, _)| !fits).map(|(_, wheel)| *wheel)
    }
}

/// The interpreter for a package: one that its wagon names, the newest of them; else the one nearest to them that all its wheels can be
/// installed by.
///
/// # Errors
/// What was looked for, and what there is.
pub(crate) fn choose<'a>(package: &Package, interpreters: &'a [Interpreter]) -> Result<&'a Interpreter, String> {
    let named: Vec<Version> = package
        .python_versions
        .iter()
        .filter_map(|text| Version::parse(text))
        .collect();
    let goal = named.iter().max().copied().unwrap_or(USUAL);
    let fitting = interpreters
        .iter()
        .filter(|interpreter| interpreter.hindrance(package).is_none());
    let best = fitting.max_by_key(|interpreter| {
        let is_named = named.contains(&interpreter.version);
        (is_named, std::cmp::Reverse(interpreter.version.distance(goal)))
    });
    best.ok_or_else(|| {
        let list = |items: Vec<String>| {
            if items.is_empty() {
                "none".to_owned()
            } else {
                items.join(", ")
            }
        };
        let there = interpreters
            .iter()
            .map(|one| format!("{} ({})", one.version, one.path.display()))
            .collect();
        let hindrance = interpreters.iter().find_map(|one| one.hindrance(package));
        let hindrance = hindrance.map_or_else(String::new, |wheel| format!("; they can't install {wheel}"));
        format!(
            "plugin {} {} requires Python {}, but this machine has {}{hindrance}. Install a compatible Python, or \
             add it to `operations.interpreters` in the node's configuration",
            package.name,
            package.version,
            list(named.iter().map(Version::to_string).collect()),
            list(there),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interpreters(versions: &[u32]) -> Vec<Interpreter> {
        let one = |minor: &u32| Interpreter {
            path: format!("/usr/bin/python3.{minor}").into(),
            version: Version(3, *minor),
            machine: "x86_64".into(),
        };
        versions.iter().map(one).collect()
    }

    fn package(named: &[&str], wheels: &[&str]) -> Package {
        let texts = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect();
        Package {
            name: "p".into(),
            version: "1.0".into(),
            python_versions: texts(named),
            wheels: texts(wheels),
            ..Package::default()
        }
    }

    #[test]
    fn the_newest_that_the_wagon_names_is_taken() {
        let there = interpreters(&[6, 9, 11, 13]);
        let chosen = |named: &[&str], wheels: &[&str]| choose(&package(named, wheels), &there).map(|one| one.version.1);
        let pure = "a-1-py2.py3-none-any.whl";
        assert_eq!(chosen(&["py36", "py311"], &[pure]), Ok(11));
        assert_eq!(chosen(&["3.9"], &[pure]), Ok(9));
        assert_eq!(chosen(&["py310"], &[pure]), Ok(11), "the nearest, when all wheels fit");
        assert_eq!(chosen(&[], &[pure]), Ok(11));
        assert_eq!(
            chosen(&["py311"], &["b-1-cp36-cp36m-manylinux1_x86_64.whl"]),
            Ok(6),
            "wheels know better"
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
    fn what_fits_nowhere_is_explained() {
        let there = interpreters(&[11]);
        let refusal = |wheel: &str| choose(&package(&["py36"], &[wheel]), &there).unwrap_err();
        let why = refusal("b-1-cp36-cp36m-manylinux1_x86_64.whl");
        for part in [
            "p 1.0",
            "Python 3.6",
            "3.11 (/usr/bin/python3.11)",
            "b-1-cp36",
            "operations.interpreters",
        ] {
            assert!(why.contains(part), "{why}");
        }
        for wheel in [
            "b-1-cp311-cp311-win_amd64.whl",
            "b-1-cp311-cp311-manylinux1_aarch64.whl",
            "b.whl",
        ] {
            assert!(refusal(wheel).contains(wheel));
        }
        assert!(
            choose(&package(&[], &[]), &[])
                .unwrap_err()
                .contains("this machine has none")
        );
    }
}
