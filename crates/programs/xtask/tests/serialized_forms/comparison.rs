//! Finds the differences between two lists of serialized forms that keep one release from reading the other's data.

use std::collections::{BTreeMap, BTreeSet};

/// The crate whose MessagePack has no field names, so that a reader rejects any additional field.
const POSITIONAL_CRATE: &str = "trees::";
/// The crate whose new fields an operator sets, and removes before a rollback.
const CONFIGURATION_CRATE: &str = "config::";

/// The reason for each incompatibility, by a path such as `crate::Type.Variant.field`.
pub(crate) type Incompatibilities = BTreeMap<String, &'static str>;

/// A field, a variant, or the body of a struct, which has an empty name.
struct Member<'a> {
    name: &'a str,
    /// The type of a field, or the opening bracket of the fields.
    shape: &'a str,
    options: BTreeSet<&'a str>,
    fields: Vec<Member<'a>>,
}

impl<'a> Member<'a> {
    /// Parses `name: Type #option`.
    fn parse_field(text: &'a str) -> Self {
        let (text, options) = split_options(text);
        let (name, shape) = text.split_once(": ").unwrap_or((text, ""));
        Self {
            name,
            shape,
            options,
            fields: Vec::new(),
        }
    }

    /// Parses `Name{fields} #option`, `Name(fields) #option` or `Name #option`.
    fn parse_variant(text: &'a str) -> Self {
        let Some((open, close)) = text.find(['{', '(']).zip(text.rfind(['}', ')'])) else {
            return Self::parse_field(text);
        };
        Self {
            name: &text[..open],
            shape: &text[open..=open],
            options: split_options(&text[close..]).1,
            fields: text[open + 1..close]
                .split_terminator(", ")
                .map(Self::parse_field)
                .collect(),
        }
    }

    /// Returns whether the member itself is written as before. It may accept more when it is read.
    fn keeps_format_of(&self, old: &Self) -> bool {
        let mut added = self.options.difference(&old.options);
        let only_accepts_more = added.all(|option| *option == "default" || option.starts_with("alias="));
        self.shape == old.shape && self.options.is_superset(&old.options) && only_accepts_more
    }

    fn may_be_absent(&self) -> bool {
        let has_own_reader = self.options.contains("with") || self.options.contains("deserialize_with");
        self.options.contains("default") || self.shape.starts_with("Option<") && !has_own_reader
    }
}

fn split_options(text: &str) -> (&str, BTreeSet<&str>) {
    let mut parts = text.split(" #");
    (parts.next().unwrap_or_default(), parts.collect())
}

/// Parses a form. The options of an enum follow its last variant in the text, and are copied to every variant.
fn parse_form(form: &str) -> Vec<Member<'_>> {
    let mut variants: Vec<Member<'_>> = form.split(" | ").map(Member::parse_variant).collect();
    let shared = variants.last().map(|last| last.options.clone()).unwrap_or_default();
    for variant in &mut variants {
        variant.options.extend(&shared);
        variant.fields.retain(|field| !field.options.contains("skip"));
    }
    variants
}

fn find<'a>(members: &'a [Member<'a>], name: &str) -> Option<&'a Member<'a>> {
    members.iter().find(|member| member.name == name)
}

fn check_addition(path: &str, parent: Option<&Member<'_>>, added: &Member<'_>) -> Result<(), &'static str> {
    let parent = parent.ok_or("the released version cannot read this new variant")?;
    let denies_unknown = parent.options.contains("deny_unknown_fields") && !path.starts_with(CONFIGURATION_CRATE);
    if denies_unknown || parent.shape == "(" {
        return Err("the released version rejects this new field");
    }
    if !added.may_be_absent() && !parent.options.contains("default") {
        return Err("the released version does not write this new field, which has no default");
    }
    Ok(())
}

/// Compares the variants of a type, or the fields of `parent`.
fn compare(path: &str, parent: Option<&Member<'_>>, old: &[Member<'_>], new: &[Member<'_>]) -> Incompatibilities {
    let path_of = |member: &Member<'_>| match member.name {
        "" => path.to_owned(),
        name => format!("{path}.{name}"),
    };
    let mut found = Incompatibilities::new();
    for before in old {
        let path = path_of(before);
        let Some(after) = find(new, before.name) else {
            found.insert(path, "it was removed or renamed");
            continue;
        };
        found.extend(compare(&path, Some(after), &before.fields, &after.fields));
        if !after.keeps_format_of(before) {
            found.insert(path, "its type or its options have changed");
        }
    }
    for added in new.iter().filter(|member| find(old, member.name).is_none()) {
        if let Err(reason) = check_addition(path, parent, added) {
            found.insert(path_of(added), reason);
        }
    }
    found
}

/// Returns the name and form of each line that `other` lacks.
fn forms_only_in<'a>(text: &'a str, other: &str) -> Vec<(&'a str, &'a str)> {
    let other: BTreeSet<&str> = other.lines().collect();
    let lines = text.lines().filter(|line| !other.contains(line));
    lines.filter_map(|line| line.split_once(" = ")).collect()
}

pub(crate) fn incompatibilities(released: &str, current: &str) -> Incompatibilities {
    let changed = forms_only_in(current, released);
    let mut found = Incompatibilities::new();
    for (name, old) in forms_only_in(released, current) {
        match changed.iter().find(|(other, _)| *other == name) {
            Some(_) if name.starts_with(POSITIONAL_CRATE) => {
                found.insert(name.to_owned(), "it has changed, and its fields are stored by position");
            }
            Some((_, new)) => found.extend(compare(name, None, &parse_form(old), &parse_form(new))),
            // The name and the crate of a type are not stored.
            None if changed.iter().any(|(_, new)| *new == old) => {}
            None => {
                found.insert(name.to_owned(), "the type was removed, or was both renamed and changed");
            }
        }
    }
    found
}

#[test]
fn only_changes_that_both_releases_can_read_are_accepted() {
    // Each case has the released form, the current form and the rejected paths.
    let cases = [
        ("T = {a: u8}", "T = {b: Option<_>, a: u8, c: Vec<(_,_)> #default}", ""),
        ("T = {a: u8} #default", "T = {a: u8, b: u8} #default", ""),
        ("T = {a: u8}", "T = {a: u8 #default #alias=old, b: _ #skip}", ""),
        ("T = {a: u8}", "other::Renamed = {a: u8}\nNew = A | B", ""),
        ("T = A{} | B #tag=type", "T = B | A{a: Option<_>} #tag=type", ""),
        (
            "config::T = {} #deny_unknown_fields",
            "config::T = {a: Option<_>} #deny_unknown_fields",
            "",
        ),
        (
            "T = {} #deny_unknown_fields",
            "T = {a: Option<_>} #deny_unknown_fields",
            "T.a",
        ),
        ("T = {a: u8}", "T = {a: u8, b: u8}", "T.b"),
        ("T = {}", "T = {a: Option<_> #with}", "T.a"),
        ("T = {a: Option<_>}", "T = {b: Option<_> #alias=a}", "T.a"),
        ("T = {a: u8}", "T = {a: Option<u8>}", "T.a"),
        ("T = {a: u8 #default}", "T = {a: u8}", "T.a"),
        ("T = {a: u8}", "T = {a: u8 #skip_serializing_if}", "T.a"),
        ("T = {a: u8}", "Renamed = {b: u8}", "T"),
        ("T = A | B #tag=type", "T = A | B | C #tag=type", "T.C"),
        ("T = A | B #tag=type", "T = A | B #tag=kind", "T.A T.B"),
        ("T = A | B", "T = A", "T.B"),
        ("T = A | B", "T = A{a: Option<_>} | B", "T.A"),
        ("T = A(0: u8)", "T = A(0: u8, 1: Option<_>)", "T.A.1"),
        ("trees::T = {a: u8}", "trees::T = {a: u8, b: u8 #default}", "trees::T"),
    ];
    for (released, current, expected) in cases {
        let paths: Vec<String> = incompatibilities(released, current).into_keys().collect();
        assert_eq!(paths.join(" "), expected, "{released} became {current}");
    }
}
