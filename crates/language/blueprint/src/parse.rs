//! The parser's entry points, which turn the main file of a blueprint into a plan or a list of errors.

use conclave_yaml::SourcePosition;
use jiff::civil::Date;

use crate::build::{BuildSettings, Today, build, check_shapes};
use crate::diagnostic::{Diagnostics, ErrorReport};
use crate::document::{ImportBudget, LoadedBlueprint, Loader};
use crate::parse_budget::ParseBudget;
use crate::plan::Plan;
use crate::resolver::{Import, Resolver};

/// Options for parsing a blueprint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParseOptions {
    /// Whether to reject features that the blueprint's DSL version does not support.
    pub validate_version: bool,
    /// The year, month and day to use for schedule times that have no date.
    pub today: Option<(i16, i8, i8)>,
}

impl Default for ParseOptions {
    fn default() -> Self {
        Self {
            validate_version: true,
            today: None,
        }
    }
}

/// Parses a blueprint into a plan (docs/reference/language.md#the-plan).
///
/// # Errors
/// All errors in the blueprint, in reporting order. Errors that only result from other errors are omitted.
pub fn parse(main: &str, resolver: &dyn Resolver) -> Result<Plan, Diagnostics> {
    parse_with(main, resolver, &ParseOptions::default())
}

/// Like [`parse`], with options.
///
/// # Errors
/// See [`parse`].
pub fn parse_with(main: &str, resolver: &dyn Resolver, options: &ParseOptions) -> Result<Plan, Diagnostics> {
    read(main, resolver, options, ErrorReport::default()).0
}

pub(crate) type ParseOutput = (Result<Plan, Diagnostics>, Option<LoadedBlueprint>, ErrorReport);

pub(crate) fn read(main: &str, resolver: &dyn Resolver, options: &ParseOptions, report: ErrorReport) -> ParseOutput {
    let parse_budget = ParseBudget::new(resolver);
    let read = read_with_budget(&parse_budget, main, resolver, options, report);
    let Some(error) = parse_budget.limit_error() else {
        return read;
    };
    let mut report = ErrorReport::default();
    report.add(error, SourcePosition::default());
    (Err(report.finish()), None, report)
}

fn read_with_budget(
    parse_budget: &ParseBudget<'_>,
    main: &str,
    resolver: &dyn Resolver,
    options: &ParseOptions,
    mut report: ErrorReport,
) -> ParseOutput {
    let location = resolver
        .locate(Import::Relative { from: "", path: main })
        .unwrap_or_else(|| main.to_owned());
    let today = options
        .today
        .and_then(|(year, month, day)| Date::new(year, month, day).ok())
        .map_or_else(Today::default, |date| Today {
            date,
            ..Today::default()
        });
    let check_imported = |loaded: &LoadedBlueprint, report: &mut ErrorReport| {
        let errors_before = report.error_count();
        if !loaded.is_partial {
            let settings = BuildSettings {
                resolver,
                parse_budget,
                checks_version: false,
                checks_calls: false,
                today: today.clone(),
            };
            build(loaded, &settings, report);
        }
        report.error_count() == errors_before && !loaded.is_partial
    };
    let loaded = Loader {
        resolver,
        parse_budget,
        report: &mut report,
        checks_version: options.validate_version,
        is_imported: false,
        import_budget: &mut ImportBudget::default(),
        check_imported: &check_imported,
    }
    .load(&location);
    let Some(loaded) = loaded else {
        return (Err(report.finish()), None, report);
    };
    let settings = BuildSettings {
        resolver,
        parse_budget,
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
    use crate::{DirectoryResolver, parse, validate};

    #[test]
    fn duplicate_key_fails_validation_but_not_parsing() {
        let dir = tempfile::tempdir().unwrap();
        let text = "tosca_definitions_version: cloudify_dsl_1_3\nnode_types: {t: {}}\n\
                    node_templates:\n  ähre: {type: t}\n  b: {type: t}\n  ähre: {type: t}\n";
        std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
        let resolver = DirectoryResolver::new(dir.path());
        assert!(parse("blueprint.yaml", &resolver).is_ok());
        let errors = validate("blueprint.yaml", &resolver).plan.unwrap_err();
        let error = errors.first();
        assert_eq!((errors.0.len(), error.line, error.column), (1, 6, 3), "{errors}");
        assert!(error.message.contains("line 4"), "{errors}");
    }

    #[test]
    fn duplicate_key_is_an_error_only_in_the_blueprints_own_files() {
        let dir = tempfile::tempdir().unwrap();
        let resources = dir.path().join("resources");
        std::fs::create_dir(&resources).unwrap();
        let text = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [plugin.yaml]\n\
                    node_templates: {a: {type: t}}\n";
        let imported = "node_types: {t: {}, t: {}}\n";
        std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
        std::fs::write(resources.join("plugin.yaml"), imported).unwrap();
        let resolver = DirectoryResolver::new(dir.path()).with_resources(&resources);
        let validation = validate("blueprint.yaml", &resolver);
        assert!(validation.plan.is_ok(), "{validation:?}");
        assert!(validation.notes[0].message.contains("'t' is defined twice"));

        std::fs::write(dir.path().join("plugin.yaml"), imported).unwrap();
        let errors = validate("blueprint.yaml", &resolver).plan.unwrap_err();
        assert_eq!(errors.first().file, "plugin.yaml");
    }

    #[test]
    fn missing_import_does_not_hide_structure_errors() {
        let dir = tempfile::tempdir().unwrap();
        let text = "tosca_definitions_version: cloudify_dsl_1_3\nimports: [missing.yaml]\ninputs: 3\n\
                    node_templates:\n  a: {type: of.the.missing.File, propertys: {}}\n";
        std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
        let errors = parse("blueprint.yaml", &DirectoryResolver::new(dir.path())).unwrap_err();
        let lines: Vec<u32> = errors.0.iter().map(|error| error.line).collect();
        assert_eq!((errors.first().code, errors.first().line), (Some(13), 2), "{errors}");
        assert_eq!(lines, [2, 5, 3], "{errors}");
    }
}
