//! The parser's entry points and resource limits.

use crate::compose::Composer;
use crate::{DuplicateKey, Kind, Node, RespelledScalars, SourcePosition, Stage, YamlError, explain_unusual_space};

/// Resource limits for parsing one input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum nesting depth.
    pub depth: usize,
    /// Maximum number of values after aliases are expanded.
    pub nodes: usize,
    /// Maximum number of values that come from aliases.
    pub alias_nodes: usize,
    /// Maximum input size in bytes.
    pub bytes: usize,
}

impl Default for Limits {
    /// Returns limits that are far above any real blueprint: 50,000 node templates produce about 3 million values.
    fn default() -> Self {
        Self {
            depth: 200,
            nodes: 20_000_000,
            alias_nodes: 2_000_000,
            bytes: 128 << 20,
        }
    }
}

/// Parses a single document. An empty input is null.
///
/// # Errors
/// Fails if the input is not valid YAML, contains several documents, uses an unknown tag or alias, or exceeds a limit.
pub fn parse(text: &str, limits: &Limits) -> Result<Node, YamlError> {
    parse_source(text, 0, limits)
}

/// Like [`parse`], for one of several files. Every position in the result carries the index `source`.
///
/// # Errors
/// See [`parse`].
pub fn parse_source(text: &str, source: u16, limits: &Limits) -> Result<Node, YamlError> {
    parse_with(text, source, limits, Composer::new)
}

/// Like [`parse`], but rejects duplicate keys, and every scalar that JSON would show in another way than the text does.
pub fn parse_exact(text: &str, limits: &Limits) -> Result<Node, YamlError> {
    parse_with(text, 0, limits, |text, source, limits| {
        Composer::new(text, source, limits).exact()
    })
}

fn parse_with<'t, 'l>(
    text: &'t str,
    source: u16,
    limits: &'l Limits,
    composer: fn(&'t str, u16, &'l Limits) -> Composer<'t, 'l>,
) -> Result<Node, YamlError> {
    let start = SourcePosition {
        source,
        line: 1,
        column: 1,
    };
    if text.len() > limits.bytes {
        let message = format!("the text is longer than {} bytes", limits.bytes);
        return Err(YamlError::new(Stage::Limit, message, start));
    }
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    check_characters(text, source)?;
    let root = composer(text, source, limits).run().map_err(|mut error| {
        explain_unusual_space(&mut error.message, text, error.position.line);
        error
    })?;
    Ok(root.unwrap_or(Node::new(Kind::Null, start)))
}

/// Returns the keys that occur more than once in a mapping, up to the first syntax error. See [`parse_source`] for
/// `source`.
pub fn duplicate_keys(text: &str, source: u16, limits: &Limits) -> Vec<DuplicateKey> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    Composer::new(text, source, limits).duplicate_keys()
}

/// Returns the scalars that lose their spelling, up to the first syntax error. See [`parse_source`] for `source`.
pub fn respelled_scalars(text: &str, source: u16, limits: &Limits) -> RespelledScalars {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    Composer::new(text, source, limits).respelled_scalars()
}

/// Rejects control characters and other characters that YAML does not allow.
fn check_characters(text: &str, source: u16) -> Result<(), YamlError> {
    let is_plain = |byte: &u8| matches!(byte, b' '..=b'~' | b'\n' | b'\t' | b'\r');
    if text.as_bytes().iter().all(is_plain) {
        return Ok(());
    }
    let is_printable = |c: char| {
        matches!(
            c,
            '\t' | '\n' | '\r' | ' '..='~' | '\u{85}' | '\u{a0}'..='\u{fffd}' | '\u{10000}'..='\u{10ffff}'
        )
    };
    let Some(at) = text.find(|c: char| !is_printable(c)) else {
        return Ok(());
    };
    let before = &text[..at];
    let line = before.matches('\n').count() + 1;
    // Like all columns, this one is counted in bytes.
    let column = before.len() - before.rfind('\n').map_or(0, |at| at + 1) + 1;
    let position = SourcePosition {
        source,
        line: u32::try_from(line).unwrap_or(u32::MAX),
        column: u16::try_from(column).unwrap_or(u16::MAX),
    };
    let message = format!(
        "the character {:?} is not allowed",
        text[at..].chars().next().unwrap_or_default()
    );
    Err(YamlError::new(Stage::Reader, message, position))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn read(text: &str) -> serde_json::Value {
        crate::to_json(text).unwrap()
    }

    fn stage(text: &str) -> Stage {
        parse(text, &Limits::default()).unwrap_err().stage
    }

    #[test]
    fn values_have_source_positions() {
        let node = parse_source("a: 1\nb:\n  - x\n  - {c: d}\n", 7, &Limits::default()).unwrap();
        let item = &node.get("b").unwrap().as_seq().unwrap()[1];
        assert_eq!(
            (item.position.source, item.position.line, item.position.column),
            (7, 4, 5)
        );
        assert_eq!(item.get("c").unwrap().position.line, 4);
    }

    #[test]
    fn duplicate_keys_are_reported_on_request() {
        let text = "a: &x {k: 1}\nb: {<<: *x, k: 2}\nc:\n  one: 1\n  'one': 2\na: 3\n";
        let found = duplicate_keys(text, 0, &Limits::default());
        let lines: Vec<_> = found
            .iter()
            .map(|duplicate| (&*duplicate.key, duplicate.first.line, duplicate.duplicate.line))
            .collect();
        assert_eq!(lines, [("one", 4, 5), ("a", 1, 6)]);
    }

    #[test]
    fn blocks_flows_and_scalars_are_read() {
        assert_eq!(
            read("a:\n- b\n- c: 1\n  d: [x, {y: z}, 'q q', \"t\\tb\"]\ne:\n  f\n  g\n"),
            json!({"a": ["b", {"c": 1, "d": ["x", {"y": "z"}, "q q", "t\tb"]}], "e": "f g"})
        );
        assert_eq!(
            read("- |\n  a\n   b\n\n  c\n- >-\n  a\n  b\n\n  c\n- |+\n  x\n\n- y"),
            json!(["a\n b\n\nc\n", "a b\nc", "x\n\n", "y"])
        );
        assert_eq!(read("? a\n: b\n? c\n"), json!({"a": "b", "c": null}));
        assert_eq!(read("{a: , b, \"c\":d}"), json!({"a": null, "b": null, "c": "d"}));
        assert_eq!(read("[a: b, ? c : d]"), json!([{"a": "b"}, {"c": "d"}]));
        assert_eq!(read("a: b # c\nd: e#f"), json!({"a": "b", "d": "e#f"}));
        assert_eq!(
            read("'it''s':\r\n  \"two\r\n\r\n  lines\""),
            json!({"it's": "two\nlines"})
        );
        assert_eq!(read("--- >\n a\n b\n...\n"), json!("a b\n"));
        assert_eq!(
            read("%TAG !x! tag:yaml.org,2002:\n---\n[!x!str 1, !!int '2', ! '3']"),
            json!(["1", 2, 3])
        );
    }

    #[test]
    fn merges_and_duplicates_follow_the_reference() {
        assert_eq!(
            read("x: &a {k: 1, l: 2}\ny:\n  <<: *a\n  k: 3\n")["y"],
            json!({"k": 3, "l": 2})
        );
        assert_eq!(
            read("a: &a {k: 1}\nb: &b {k: 2, m: 5}\nc: {<<: [*a, *b]}\n")["c"],
            json!({"k": 1, "m": 5})
        );
        assert_eq!(read("k: 1\nk: 2\n"), json!({"k": 2}));
        assert_eq!(read("'<<': 1\n"), json!({"<<": 1}));
        let many: String = (0..100).map(|n| format!("k{}: {n}\n", n % 50)).collect();
        assert_eq!(read(&many)["k7"], json!(57));
    }

    #[test]
    fn quoted_scalars_are_strings() {
        assert_eq!(read("[yes, 'yes', \"1\", 1]"), json!([true, "yes", "1", 1]));
    }

    #[test]
    fn errors_report_their_stage() {
        for (text, expected) in [
            ("\tb: c", Stage::Scanner),
            ("a: b: c", Stage::Scanner),
            ("a: 'b", Stage::Scanner),
            ("a: \u{1}", Stage::Reader),
            ("a: [b", Stage::Parser),
            ("a: 'b'c", Stage::Parser),
            ("a:\n  b: 1\n c: 2", Stage::Parser),
            ("%YAML 2.0\n---\na", Stage::Parser),
            ("--- 1\n--- 2\n", Stage::Composer),
            ("a: *b", Stage::Composer),
            ("a: &x 1\nb: &x 2", Stage::Composer),
            ("a: !!python/object:os.system x", Stage::Constructor),
            ("a: =", Stage::Constructor),
            ("a: <<", Stage::Constructor),
            ("- =", Stage::Constructor),
            ("<<", Stage::Constructor),
            ("<<: 3", Stage::Constructor),
            ("? [a]\n: b", Stage::Constructor),
            ("2001-13-45", Stage::Constructor),
            ("a: &a [*a]", Stage::Constructor),
            ("!!str [a]", Stage::Constructor),
        ] {
            assert_eq!(stage(text), expected, "{text}");
        }
    }

    #[test]
    fn leading_byte_order_mark_is_skipped() {
        let node = parse("\u{feff}a: b", &Limits::default()).unwrap();
        let (key, _) = node.entry("a").unwrap();
        assert_eq!((key.position.line, key.position.column), (1, 1));
        assert_eq!(stage("a: \u{feff}\u{1}"), Stage::Reader);
    }

    #[test]
    fn sets_become_lists_and_bytes_become_tagged_maps() {
        assert_eq!(read("!!set {b, a, b, 3}"), json!(["a", "b", 3]));
        assert_eq!(read("!!set\n? b\n? a\n"), json!(["a", "b"]));
        assert_eq!(read("!!binary aGk="), json!({"$bytes": "b'hi'"}));
        for text in ["!!set [a]", "!!binary aGk", "!!binary ä", "!!binary [a]"] {
            assert_eq!(stage(text), Stage::Constructor, "{text}");
        }
    }

    #[test]
    fn alias_bombs_and_deep_nesting_are_rejected() {
        let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..12 {
            let last = level - 1;
            bomb += &format!("a{level}: &a{level} [{}]\n", vec![format!("*a{last}"); 10].join(", "));
        }
        assert_eq!(stage(&bomb), Stage::Limit);
        assert_eq!(stage(&"[".repeat(10_000)), Stage::Limit);
        assert_eq!(stage(&"{a: ".repeat(10_000)), Stage::Limit);
        assert_eq!(stage(&"- ".repeat(10_000)), Stage::Limit);
        let deep: String = (0..10_000).map(|n| format!("{}k:\n", " ".repeat(n))).collect();
        assert_eq!(stage(&deep), Stage::Limit);
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text in "[-a \n\t:,#&*!|>'\"%@\\[\\]{}?0-9é]{0,60}") {
            let limits = Limits { depth: 20, nodes: 1000, bytes: 1000, ..Limits::default() };
            let _result = parse(&text, &limits);
        }

        #[test]
        fn json_parses_as_yaml(value in any_json()) {
            let text = serde_json::to_string_pretty(&value).unwrap();
            prop_assert_eq!(crate::to_json(&text).unwrap(), value);
        }
    }

    fn any_json() -> impl Strategy<Value = serde_json::Value> {
        let leaf = prop_oneof![
            Just(json!(null)),
            any::<bool>().prop_map(serde_json::Value::from),
            any::<i32>().prop_map(serde_json::Value::from),
            "[ -~\n]{0,20}".prop_map(serde_json::Value::from),
        ];
        leaf.prop_recursive(4, 40, 6, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..6).prop_map(serde_json::Value::from),
                prop::collection::hash_map("[a-z]{1,8}", inner, 0..6)
                    .prop_map(|map| serde_json::Value::Object(map.into_iter().collect())),
            ]
        })
    }
}
