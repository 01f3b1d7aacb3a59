//! What reading one blueprint may take. A few lines can ask for a lot: whoever overrides one of a thousand things has all thousand.

use std::cell::Cell;

use crate::resolver::Resolver;
use crate::{Class, Fault};

/// Properties and operations that types and templates get from types because they add to them or change some. So many take 1 GB.
const COPIES_MAX: usize = if cfg!(test) { 50_000 } else { 5_000_000 };

/// What has been taken so far.
pub(crate) struct Effort<'r> {
    resolver: &'r dyn Resolver,
    copies: Cell<usize>,
}

impl<'r> Effort<'r> {
    pub(crate) fn new(resolver: &'r dyn Resolver) -> Self {
        Self {
            resolver,
            copies: Cell::new(0),
        }
    }

    /// Counts properties or operations that are copied.
    pub(crate) fn copy(&self, count: usize) {
        self.copies.set(self.copies.get().saturating_add(count));
    }

    /// Why the blueprint takes too much, once it does. What was made of it by then says nothing.
    pub(crate) fn excess(&self) -> Option<Fault> {
        let message = if self.copies.get() > COPIES_MAX {
            format!(
                "overriding inherited values would copy more than {COPIES_MAX} properties and operations: define \
                 fewer in the types, or override them in fewer places"
            )
        } else {
            let limit = self.resolver.time_over()?;
            format!(
                "parsing the blueprint timed out after {} s: split it, or reduce repetition",
                limit.as_secs()
            )
        };
        Some(Fault::new(Class::Limit, message, ""))
    }

    /// The items that can still be looked at. Whatever may be many goes through here, so that the work ends.
    pub(crate) fn within<'s, I: IntoIterator>(&'s self, items: I) -> impl Iterator<Item = I::Item> + use<'s, 'r, I> {
        items.into_iter().take_while(|_| self.excess().is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;
    use std::time::Duration;

    use super::*;
    use crate::{FolderResolver, Import, parse};

    /// Has so many looks at the clock before the time is over.
    struct Hurried(FolderResolver, Cell<i64>);

    impl Resolver for Hurried {
        fn locate(&self, import: Import<'_>) -> Option<String> {
            self.0.locate(import)
        }

        fn read(&self, location: &str) -> Result<String, String> {
            self.0.read(location)
        }

        fn has_script(&self, main: &str, path: &str) -> bool {
            self.0.has_script(main, path)
        }

        fn time_over(&self) -> Option<Duration> {
            self.1.set(self.1.get() - 1);
            (self.1.get() < 0).then_some(Duration::from_secs(7))
        }
    }

    /// What became of it, and how many looks at the clock that took.
    fn read(text: &str, looks: i64) -> (Result<(), String>, i64) {
        let folder = tempfile::tempdir().unwrap();
        let text = format!("tosca_definitions_version: cloudify_dsl_1_3\n{text}");
        std::fs::write(folder.path().join("blueprint.yaml"), text).unwrap();
        let resolver = Hurried(FolderResolver::new(folder.path()), Cell::new(looks));
        let outcome = parse("blueprint.yaml", &resolver);
        let outcome = outcome.map(drop).map_err(|faults| faults.to_string());
        (outcome, looks - resolver.1.get())
    }

    #[test]
    fn the_work_ends_when_the_time_is_over() {
        const TEMPLATES: i64 = 1000;
        let mut text = "node_types: {t: {}}\nnode_templates:\n".to_owned();
        for at in 0..TEMPLATES {
            writeln!(text, "  n{at}: {{type: t}}").unwrap();
        }
        let (outcome, needed) = read(&text, i64::MAX);
        assert!(outcome.is_ok() && needed > TEMPLATES, "{needed} looks");
        for looks in [0, 3, TEMPLATES, needed - 1] {
            let (outcome, looked) = read(&text, looks);
            assert!(
                outcome
                    .unwrap_err()
                    .starts_with("parsing the blueprint timed out after 7 s")
            );
            assert!(
                looked < looks + 50,
                "{looked} looks, and the time was over after {looks}"
            );
        }
    }

    #[test]
    fn what_is_inherited_and_changed_has_a_limit() {
        const MANY: usize = 400;
        let each = |line: &dyn Fn(usize) -> String| (1..MANY).map(line).collect::<String>();
        let of_types = each(&|at| format!("  t{at}: {{derived_from: t{}, properties: {{p{at}: {{}}}}}}\n", at - 1));
        let properties = each(&|at| format!("p{at}: {{default: 1}}, "));
        let of_values = each(&|at| format!("  n{at}: {{type: t, properties: {{p1: 2}}}}\n"));
        let operations = each(&|at| format!("o{at}: {{}}, "));
        let of_operations =
            each(&|at| format!("  n{at}: {{type: t, interfaces: {{i: {{o1: {{inputs: {{a: 1}}}}}}}}}}\n"));
        for text in [
            format!("node_types:\n  t0: {{}}\n{of_types}"),
            format!("node_types: {{t: {{properties: {{{properties}}}}}}}\nnode_templates:\n{of_values}"),
            format!("node_types: {{t: {{interfaces: {{i: {{{operations}}}}}}}}}\nnode_templates:\n{of_operations}"),
        ] {
            let (outcome, _) = read(&text, i64::MAX);
            let fault = outcome.unwrap_err();
            assert!(fault.contains("50000 properties and operations"), "{fault}");
        }
    }
}
