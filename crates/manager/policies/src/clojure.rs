//! Translates policies in Riemann's language, as far as public blueprints use it. Nothing of them is run.

use std::cmp::Ordering::{self, Equal, Greater, Less};
use std::collections::HashMap;
use std::sync::LazyLock;

use regex::Regex;

use crate::rule::{Properties, Rule, pattern};
use crate::stream::{Stream, Test};

const BYTES_MAX: usize = 64 << 10;
const DEPTH_MAX: usize = 40;
/// Names that stand for streams multiply them.
const STREAMS_MAX: usize = 500;
/// The policy for scaling that public blueprints copy from each other is a program. It is known by its fingerprint, so that none which differs
/// in more than layout, comments and logging is taken for it.
const MOVING_AVERAGE: u64 = 0x0993_6207_a4f5_cb69;

static TOKEN: LazyLock<Result<Regex, regex::Error>> = LazyLock::new(|| {
    Regex::new(r##"(?s);[^\n]*|#?"(?:[^"\\]|\\.)*"|\{\{[\w ]+\}\}|#?[(\[{]|[)\]}]|[^\s,;"()\[\]{}]+|""##)
});

#[derive(Debug)]
struct Form<'t> {
    line: usize,
    /// An opening bracket, where it has items.
    word: &'t str,
    items: Vec<Form<'t>>,
}

impl Form<'_> {
    /// What it calls, or is.
    fn head(&self) -> &str {
        self.items.first().map_or(self.word, |first| first.word)
    }

    fn arguments(&self) -> &[Self] {
        self.items.get(1..).unwrap_or_default()
    }

    fn unknown(&self) -> String {
        format!("line {}: `{}` is not supported", self.line, self.head())
    }

    /// FNV-1a.
    fn fingerprint(&self, hash: u64) -> u64 {
        let add = |hash: u64, text: &str| {
            text.bytes().chain([0]).fold(hash, |hash, byte| {
                (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
            })
        };
        let items = self.items.iter().filter(|item| item.head() != "info");
        add(
            items.fold(add(hash, self.word), |hash, item| item.fingerprint(hash)),
            ")",
        )
    }
}

fn parse(text: &str) -> Result<Form<'_>, String> {
    if text.len() > BYTES_MAX {
        return Err(format!("it has more than {BYTES_MAX} bytes"));
    }
    let (mut outer, mut form) = (
        Vec::new(),
        Form {
            line: 1,
            word: "",
            items: Vec::new(),
        },
    );
    let (mut line, mut counted) = (1, 0);
    for token in TOKEN.as_ref().map_err(ToString::to_string)?.find_iter(text) {
        line += text[std::mem::replace(&mut counted, token.start())..token.start()]
            .matches('\n')
            .count();
        let next = Form {
            line,
            word: token.as_str(),
            items: Vec::new(),
        };
        match next.word.trim_start_matches('#') {
            "(" | "[" | "{" if outer.len() == DEPTH_MAX => return Err(format!("line {line}: it is nested too deeply")),
            "(" | "[" | "{" => outer.push(std::mem::replace(&mut form, next)),
            ")" | "]" | "}" => {
                let closed = std::mem::replace(
                    &mut form,
                    outer
                        .pop()
                        .ok_or_else(|| format!("line {line}: unmatched closing bracket"))?,
                );
                form.items.push(closed);
            }
            "\"" => return Err(format!("line {line}: this string is not closed")),
            word if word.starts_with(';') => {}
            _ => form.items.push(next),
        }
    }
    if outer.is_empty() {
        Ok(form)
    } else {
        Err(format!("line {}: this bracket is not closed", form.line))
    }
}

pub(crate) fn translate(text: &str, properties: Properties<'_>) -> Result<Rule, String> {
    let whole = parse(text)?;
    if whole.fingerprint(0xcbf2_9ce4_8422_2325) == MOVING_AVERAGE {
        return Rule::built_in("moving_average", properties);
    }
    Translator {
        properties,
        named: HashMap::new(),
        count: 0,
    }
    .all(&whole.items)
    .map(Rule::Stream)
}

struct Translator<'a> {
    properties: Properties<'a>,
    /// By `let`, with their sizes.
    named: HashMap<String, (Stream, usize)>,
    count: usize,
}

impl Translator<'_> {
    /// A word or a text, with properties in the place of `{{name}}`. They are values, never code.
    fn value(&self, form: &Form<'_>) -> Result<String, String> {
        let quoted = form
            .word
            .trim_start_matches('#')
            .strip_prefix('"')
            .and_then(|text| text.strip_suffix('"'));
        let (mut rest, mut filled) = (quoted.unwrap_or(form.word), String::new());
        while let Some((before, (name, after))) = rest
            .split_once("{{")
            .and_then(|(before, rest)| Some((before, rest.split_once("}}")?)))
        {
            filled += before;
            filled += &self
                .properties
                .text(name.trim())
                .ok_or_else(|| format!("line {}: there is no property {name}", form.line))?;
            rest = after;
        }
        if form.items.is_empty() {
            Ok(filled + rest)
        } else {
            Err(form.unknown())
        }
    }

    fn all<'f>(&mut self, forms: impl IntoIterator<Item = &'f Form<'f>>) -> Result<Stream, String> {
        forms
            .into_iter()
            .map(|form| self.stream(form))
            .collect::<Result<_, _>>()
            .map(Stream::All)
    }

    fn stream(&mut self, form: &Form<'_>) -> Result<Stream, String> {
        let named = self.named.get(form.word).cloned();
        self.count += named.as_ref().map_or(1, |(_, size)| *size);
        if self.count > STREAMS_MAX {
            return Err(format!("line {}: it has more than {STREAMS_MAX} streams", form.line));
        }
        Ok(match (form.head(), form.arguments()) {
            ("process-policy-triggers" | "check-restraints-and-process", _) if form.items.is_empty() => Stream::Fire,
            // They decide nothing.
            ("index" | "info" | "prn" | "publish-log" | "publish-policy-event", _) => Stream::All(Vec::new()),
            ("sdo", streams) => self.all(streams)?,
            ("where", [test, streams @ ..]) => {
                let (otherwise, then): (Vec<_>, Vec<_>) = streams.iter().partition(|stream| stream.head() == "else");
                Stream::Where(
                    self.test(test)?,
                    Box::new([
                        self.all(then)?,
                        self.all(otherwise.into_iter().flat_map(Form::arguments))?,
                    ]),
                )
            }
            ("with", [key, state, streams @ ..]) if key.word == ":state" => {
                Stream::WithState(self.value(state)?, self.all(streams)?.into())
            }
            ("changed-state", [options, streams @ ..]) if options.head() == ":init" && options.items.len() == 2 => {
                Stream::Changed(
                    self.count,
                    Some(self.value(&options.items[1])?),
                    self.all(streams)?.into(),
                )
            }
            ("changed-state", streams) => Stream::Changed(self.count, None, self.all(streams)?.into()),
            ("let", [bindings, body]) if bindings.items.len() % 2 == 0 => {
                let outer = self.named.clone();
                for pair in bindings.items.chunks(2) {
                    let (before, stream) = (self.count, self.stream(&pair[1])?);
                    self.named
                        .insert(pair[0].word.to_owned(), (stream, self.count - before));
                }
                let body = self.stream(body)?;
                self.named = outer;
                body
            }
            _ => named.ok_or_else(|| form.unknown())?.0,
        })
    }

    fn test(&self, form: &Form<'_>) -> Result<Test, String> {
        let each = |forms: &[Form<'_>]| forms.iter().map(|form| self.test(form)).collect::<Result<_, _>>();
        let number = |form: &Form<'_>| {
            self.value(form)?
                .parse()
                .map_err(|_| format!("line {}: a number is expected", form.line))
        };
        let text = |form: &Form<'_>| match form.word.starts_with('#') {
            true => pattern(&self.value(form)?),
            false => pattern(&format!("^{}$", regex::escape(&self.value(form)?))),
        };
        let head = self.value(form.items.first().ok_or_else(|| form.unknown())?)?;
        Ok(match (head.as_str(), form.arguments()) {
            ("service", [name]) => Test::Service(text(name)?),
            ("state", [name]) if name.word != "\"expired\"" => Test::State(text(name)?),
            ("metric", [value]) => Test::Metric(&[Equal], number(value)?),
            // Silence is the matter of `host_failure`: no point that comes here has expired.
            ("not", [test]) if test.head() == "expired?" => Test::All(Vec::new()),
            ("not", [test]) => Test::Not(self.test(test)?.into()),
            ("and", tests) => Test::All(each(tests)?),
            ("or", tests) => Test::Any(each(tests)?),
            (sign, [left, right]) if left.word == "metric" || right.word == "metric" => {
                let ways: &[Ordering] = match (sign, left.word == "metric") {
                    ("<", true) | (">", false) => &[Less],
                    ("<=", true) | (">=", false) => &[Less, Equal],
                    (">", true) | ("<", false) => &[Greater],
                    (">=", true) | ("<=", false) => &[Greater, Equal],
                    ("=" | "==", _) => &[Equal],
                    _ => return Err(form.unknown()),
                };
                Test::Metric(ways, number(if left.word == "metric" { right } else { left })?)
            }
            _ => return Err(form.unknown()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn fingerprint_ignores_layout_comments_and_logging_but_not_logic() {
        let fingerprint = |text| parse(text).unwrap().fingerprint(0);
        let original = fingerprint("(let [total (apply + values)] (> total 3))");
        let reformatted = "; Sum.\n(let [total (apply  +  values)]\n  (info \"total\" total)\n  (> total 3))";
        assert_eq!(fingerprint(reformatted), original);
        assert_ne!(fingerprint("(let [total (apply max values)] (> total 3))"), original);
        assert_ne!(fingerprint("(let [total (apply +) values] (> total 3))"), original);
    }
}
