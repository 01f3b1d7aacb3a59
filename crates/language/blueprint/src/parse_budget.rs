//! Time and memory limits for parsing one blueprint. A few lines can be expensive: a template that overrides one of a
//! thousand inherited values gets a copy of all of them.

use std::cell::Cell;

use crate::resolver::Resolver;
use crate::{BlueprintError, ErrorClass};

/// Maximum number of properties and operations that are copied because types and templates extend or override them.
/// This many copies use 1 GB of memory.
const MAX_COPIES: usize = if cfg!(test) { 50_000 } else { 5_000_000 };

/// Tracks the timeout and the number of copies for one parse.
pub(crate) struct ParseBudget<'r> {
    resolver: &'r dyn Resolver,
    copies: Cell<usize>,
}

impl<'r> ParseBudget<'r> {
    pub(crate) fn new(resolver: &'r dyn Resolver) -> Self {
        Self {
            resolver,
            copies: Cell::new(0),
        }
    }

    /// Counts properties or operations that are copied.
    pub(crate) fn record_copies(&self, count: usize) {
        self.copies.set(self.copies.get().saturating_add(count));
    }

    /// Returns an error once a limit is exceeded. Everything built up to that point is incomplete and must be
    /// discarded.
    pub(crate) fn limit_error(&self) -> Option<BlueprintError> {
        let message = if self.copies.get() > MAX_COPIES {
            format!(
                "overriding inherited values would copy more than {MAX_COPIES} properties and operations: define \
                 fewer in the types, or override them in fewer places"
            )
        } else {
            let limit = self.resolver.expired_timeout()?;
            format!(
                "parsing the blueprint timed out after {} s: split it, or reduce repetition",
                limit.as_secs()
            )
        };
        Some(BlueprintError::new(ErrorClass::Limit, message, ""))
    }

    /// Yields items until a limit is exceeded. Every potentially long loop uses this, so that parsing stops at the
    /// limit.
    pub(crate) fn until_exceeded<'s, I: IntoIterator>(
        &'s self,
        items: I,
    ) -> impl Iterator<Item = I::Item> + use<'s, 'r, I> {
        items.into_iter().take_while(|_| self.limit_error().is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;
    use std::time::Duration;

    use super::*;
    use crate::{DirectoryResolver, Import, parse};

    /// A resolver that times out after a given number of timeout checks.
    struct TimeoutResolver(DirectoryResolver, Cell<i64>);

    impl Resolver for TimeoutResolver {
        fn locate(&self, import: Import<'_>) -> Option<String> {
            self.0.locate(import)
        }

        fn read(&self, location: &str) -> Result<String, String> {
            self.0.read(location)
        }

        fn has_script(&self, main: &str, path: &str) -> bool {
            self.0.has_script(main, path)
        }

        fn expired_timeout(&self) -> Option<Duration> {
            self.1.set(self.1.get() - 1);
            (self.1.get() < 0).then_some(Duration::from_secs(7))
        }
    }

    /// Parses the text, and returns the result and the number of timeout checks.
    fn parse_with_timeout(text: &str, allowed_checks: i64) -> (Result<(), String>, i64) {
        let dir = tempfile::tempdir().unwrap();
        let text = format!("tosca_definitions_version: cloudify_dsl_1_3\n{text}");
        std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
        let resolver = TimeoutResolver(DirectoryResolver::new(dir.path()), Cell::new(allowed_checks));
        let outcome = parse("blueprint.yaml", &resolver);
        let outcome = outcome.map(drop).map_err(|errors| errors.to_string());
        (outcome, allowed_checks - resolver.1.get())
    }

    #[test]
    fn parsing_stops_at_the_timeout() {
        const TEMPLATES: i64 = 1000;
        let mut text = "node_types: {t: {}}\nnode_templates:\n".to_owned();
        for index in 0..TEMPLATES {
            writeln!(text, "  n{index}: {{type: t}}").unwrap();
        }
        let (outcome, needed) = parse_with_timeout(&text, i64::MAX);
        assert!(outcome.is_ok() && needed > TEMPLATES, "{needed} timeout checks");
        for allowed_checks in [0, 3, TEMPLATES, needed - 1] {
            let (outcome, checks) = parse_with_timeout(&text, allowed_checks);
            assert!(
                outcome
                    .unwrap_err()
                    .starts_with("parsing the blueprint timed out after 7 s")
            );
            assert!(
                checks < allowed_checks + 50,
                "{checks} timeout checks, but the timeout expired after {allowed_checks}"
            );
        }
    }

    #[test]
    fn copies_of_overridden_values_are_limited() {
        const MANY: usize = 400;
        let each = |line: &dyn Fn(usize) -> String| (1..MANY).map(line).collect::<String>();
        let of_types = each(&|index| {
            format!(
                "  t{index}: {{derived_from: t{}, properties: {{p{index}: {{}}}}}}\n",
                index - 1
            )
        });
        let properties = each(&|index| format!("p{index}: {{default: 1}}, "));
        let of_values = each(&|index| format!("  n{index}: {{type: t, properties: {{p1: 2}}}}\n"));
        let operations = each(&|index| format!("o{index}: {{}}, "));
        let of_operations =
            each(&|index| format!("  n{index}: {{type: t, interfaces: {{i: {{o1: {{inputs: {{a: 1}}}}}}}}}}\n"));
        for text in [
            format!("node_types:\n  t0: {{}}\n{of_types}"),
            format!("node_types: {{t: {{properties: {{{properties}}}}}}}\nnode_templates:\n{of_values}"),
            format!("node_types: {{t: {{interfaces: {{i: {{{operations}}}}}}}}}\nnode_templates:\n{of_operations}"),
        ] {
            let (outcome, _) = parse_with_timeout(&text, i64::MAX);
            let error = outcome.unwrap_err();
            assert!(error.contains("50000 properties and operations"), "{error}");
        }
    }
}
