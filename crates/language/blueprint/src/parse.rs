//! The way in: from the main file of a blueprint to its plan, or to everything that is wrong with it.

use conclave_yaml::Place;
use jiff::civil::Date;

use crate::build::{Settings, Today, build, check_shapes};
use crate::diagnostic::{Diagnostic, Diagnostics, Report};
use crate::document::{Budget, Loaded, Loader};
use crate::effort::Effort;
use crate::plan::Plan;
use crate::resolver::{Import, Resolver};
use crate::suspicion::nearly_calls;
use crate::{Class, Fault};

/// How a blueprint is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Whether what the version of the language does not have is refused.
    pub validate_version: bool,
    /// Year, month and day that times of schedules without a date belong to.
    pub today: Option<(i16, i8, i8)>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            validate_version: true,
            today: None,
        }
    }
}

/// Makes the plan of a blueprint (docs/reference/language.md#the-plan).
///
/// # Errors
/// All that is wrong with the blueprint, the first fault first. Faults that only follow from others are left out.
pub fn parse(main: &str, resolver: &dyn Resolver) -> Result<Plan, Diagnostics> {
    parse_with(main, resolver, &Options::default())
}

/// The same with options.
///
/// # Errors
/// As [`parse`].
pub fn parse_with(main: &str, resolver: &dyn Resolver, options: &Options) -> Result<Plan, Diagnostics> {
    read(main, resolver, options).0
}

/// What there is to say of a blueprint to those who write it.
#[derive(Debug)]
pub struct Validation {
    /// As of [`parse`]; names that are defined twice are faults here.
    pub plan: Result<Plan, Diagnostics>,
    /// What is allowed and hardly meant: a mapping that would be a call but for a letter.
    pub warnings: Vec<Diagnostic>,
}

/// Makes the plan, and looks for what is hardly meant as well.
pub fn validate(main: &str, resolver: &dyn Resolver) -> Validation {
    let (plan, loaded, report) = read(main, resolver, &Options::default());
    let warnings = loaded.map_or_else(Vec::new, |loaded| {
        report.warnings(nearly_calls(&loaded.document).into_iter().map(|nearly| {
            let message = format!(
                "'{}' is not a known function, so it is treated as a plain value",
                nearly.name
            );
            (Fault::new(Class::Format, message, ""), nearly.place, Some(nearly.meant))
        }))
    });
    let twice = report.defined_twice();
    let plan = match plan {
        Ok(_) if !twice.is_empty() => Err(Diagnostics(twice)),
        Err(Diagnostics(mut faults)) => {
            faults.extend(twice);
            Err(Diagnostics(faults))
        }
        plan => plan,
    };
    Validation { plan, warnings }
}

type Read = (Result<Plan, Diagnostics>, Option<Loaded>, Report);

fn read(main: &str, resolver: &dyn Resolver, options: &Options) -> Read {
    let effort = Effort::new(resolver);
    let read = read_within(&effort, main, resolver, options);
    let Some(fault) = effort.excess() else { return read };
    let mut report = Report::default();
    report.add(fault, Place::default());
    (Err(report.finish()), None, report)
}

fn read_within(effort: &Effort<'_>, main: &str, resolver: &dyn Resolver, options: &Options) -> Read {
    let mut report = Report::default();
    let location = resolver
        .locate(Import::Beside { from: "", path: main })
        .unwrap_or_else(|| main.to_owned());
    let today = options
        .today
        .and_then(|(year, month, day)| Date::new(year, month, day).ok())
        .map_or_else(Today::default, |date| Today {
            date,
            ..Today::default()
        });
    let check_imported = |loaded: &Loaded, report: &mut Report| {
        let faults = report.count();
        if !loaded.is_partial {
            let settings = Settings {
                resolver,
                effort,
                checks_version: false,
                checks_calls: false,
                today: today.clone(),
            };
            build(loaded, &settings, report);
        }
        report.count() == faults && !loaded.is_partial
    };
    let loaded = Loader {
        resolver,
        effort,
        report: &mut report,
        checks_version: options.validate_version,
        is_imported: false,
        budget: &mut Budget::default(),
        check_imported: &check_imported,
    }
    .load(&location);
    let Some(loaded) = loaded else {
        return (Err(report.finish()), None, report);
    };
    let settings = Settings {
        resolver,
        effort,
        checks_version: options.validate_version,
        checks_calls: true,
        today: today.clone(),
    };
    if loaded.is_partial {
        check_shapes(&loaded, &settings, &mut report);
        return (Err(report.finish()), Some(loaded), report);
    }
    let plan = build(&loaded, &settings, &mut report);
    let result = if report.is_clean() {
        Ok(plan)
    } else {
        Err(report.finish())
    };
    (result, Some(loaded), report)
}

#[cfg(test)]
mod tests {
    use crate::{FolderResolver, parse, validate};

    #[test]
    fn what_is_defined_twice_is_a_fault_to_those_who_write_it() {
        let folder = tempfile::tempdir().unwrap();
        let text = "tosca_definitions_version: cloudify_dsl_1_3\nnode_types: {t: {}}\n\
                    node_templates:\n  ähre: {type: t}\n  b: {type: t}\n  ähre: {type: t}\n";
        std::fs::write(folder.path().join("blueprint.yaml"), text).unwrap();
        let resolver = FolderResolver::new(folder.path());
        assert!(parse("blueprint.yaml", &resolver).is_ok());
        let faults = validate("blueprint.yaml", &resolver).plan.unwrap_err();
        let fault = faults.first();
        assert_eq!((faults.0.len(), fault.line, fault.column), (1, 6, 3), "{faults}");
        assert!(fault.message.contains("line 4"), "{faults}");
    }

    #[test]
    fn an_import_that_is_missing_hides_no_fault_of_shape() {
        let folder = tempfile::tempdir().unwrap();
        let text = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [missing.yaml]\ninputs: 3\n\
                    node_templates:\n  a: {type: of.the.missing.File, propertys: {}}\n";
        std::fs::write(folder.path().join("blueprint.yaml"), text).unwrap();
        let faults = parse("blueprint.yaml", &FolderResolver::new(folder.path())).unwrap_err();
        let lines: Vec<u32> = faults.0.iter().map(|fault| fault.line).collect();
        assert_eq!((faults.first().code, faults.first().line), (Some(13), 2), "{faults}");
        assert_eq!(lines, [2, 5, 3], "{faults}");
    }
}
