//! Files that are filled in: Jinja2 as Python has it, with `ctx` among the variables. Pure, and may take its time.

use std::fmt;
use std::sync::Arc;

use minijinja::value::{Object, ObjectRepr, Serde};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, State, Value};
use serde_json::Map;

use super::arguments::{Arguments, Failure};
use super::attributes::Place;
use super::model::question;
use super::question::Question;
use crate::call::OperationCall;

/// Bounds both the work and the memory of one template: about a second, and 64 bytes for each.
const FUEL: u64 = 2_000_000;
/// The largest template.
const LARGEST: usize = 16 * 1024 * 1024;

/// Answers what lies outside of the operation. It may wait.
pub(crate) type Ask = Arc<dyn Fn(&Question) -> Result<serde_json::Value, Failure> + Send + Sync>;

/// Whether a file holds something to fill in; others are left as they are, byte by byte.
pub(crate) fn is_template(content: &[u8]) -> bool {
    content.windows(2).any(|pair| matches!(pair, b"{{" | b"{#" | b"{%"))
}

/// Fills in a template.
pub(crate) fn render(
    path: &str,
    content: &[u8],
    variables: Map<String, serde_json::Value>,
    call: OperationCall,
    ask: Ask,
) -> Result<String, Failure> {
    let failed = |why: &dyn fmt::Display| Failure {
        type_name: "TemplateError",
        message: format!("failed to render template {path}: {why}"),
    };
    if content.len() > LARGEST {
        return Err(failed(&format_args!("it is larger than {LARGEST} bytes")));
    }
    let text = std::str::from_utf8(content).map_err(|error| failed(&error))?;
    let mut environment = Environment::new();
    minijinja_contrib::add_to_environment(&mut environment);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_unknown_method_callback(method_of_python);
    environment.set_fuel(Some(FUEL));
    let ctx = Part {
        call: Arc::new(call),
        place: Place::Root,
        asker: ask,
    };
    let variables = variables
        .into_iter()
        .map(|(name, value)| (name, Value::from(Serde(value))))
        .chain([("ctx".to_owned(), Value::from_object(ctx))]);
    let variables = Value::from_pairs(variables);
    let template = environment.template_from_named_str(path, text);
    template
        .and_then(|template| template.render(variables))
        .map_err(|error| match error.kind() {
            ErrorKind::OutOfFuel => failed(&"rendering takes too long or produces too much output"),
            _ => failed(&error),
        })
}

/// Methods that values have in Python.
fn method_of_python(state: &mut State<'_, '_>, value: &Value, method: &str, words: &[Value]) -> Result<Value, Error> {
    // `ctx.capabilities` is its own mapping here.
    if method == "get_all" && words.is_empty() {
        return Ok(value.clone());
    }
    minijinja_contrib::pycompat::unknown_method_callback(state, value, method, words)
}

/// A part of `ctx` that has no value of its own.
struct Part {
    call: Arc<OperationCall>,
    place: Place,
    asker: Ask,
}

impl fmt::Debug for Part {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.place {
            Place::Plugin => formatter.write_str(&self.call.plugin.name),
            _ => write!(formatter, "<ctx: {:?}>", self.place),
        }
    }
}

impl Part {
    fn at(&self, place: Place) -> Result<Value, Failure> {
        Ok(match place {
            Place::Value(value) => Value::from(Serde(value)),
            Place::Outside(question) => Value::from(Serde((self.asker)(&question)?)),
            Place::RuntimeProperties(which) => {
                let end = self.call.subject.end(which);
                Value::from(Serde(end.map(|end| &end.instance.runtime_properties)))
            }
            place => Value::from_object(Self {
                call: Arc::clone(&self.call),
                place,
                asker: Arc::clone(&self.asker),
            }),
        })
    }

    fn ask(&self, name: &str, words: &[Value]) -> Result<Value, Failure> {
        let refused = || Failure::runtime(format!("{name} can't be called in a template"));
        let Some(Place::Function(function)) = self.place.attribute(&self.call, name)? else {
            return Err(refused());
        };
        let words: Result<Vec<_>, _> = words.iter().map(serde_json::to_value).collect();
        let words = words.map_err(|error| Failure::runtime(error.to_string()))?;
        let question = question(function, &Arguments::of(function, &words)?).ok_or_else(refused)?;
        self.at(Place::Outside(question))
    }
}

impl Object for Part {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let found = self.place.attribute(&self.call, key.as_str()?);
        let value = found.transpose()?.and_then(|place| self.at(place));
        // An error as a value is raised by whoever uses it.
        Some(value.unwrap_or_else(|failure| Value::from(raised(failure))))
    }

    fn call_method(self: &Arc<Self>, _: &mut State<'_, '_>, method: &str, words: &[Value]) -> Result<Value, Error> {
        self.ask(method, words).map_err(raised)
    }
}

fn raised(failure: Failure) -> Error {
    Error::new(ErrorKind::InvalidOperation, failure.message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{call, end};
    use super::*;
    use crate::call::Subject;

    fn fill(text: &str) -> Result<String, String> {
        let variables = json!({
            "t": true, "n": null, "f": 1.0, "l": [1, "a", null], "m": {"z": 1, "a": "it's"}, "text": "x\ny",
        });
        let ask: Ask = Arc::new(|question| match question {
            Question::Capabilities => Ok(json!({"db_1": {"port": 5432}})),
            Question::Relationships(_) => {
                Ok(json!([{"target": {"instance": {"runtime_properties": {"ip": "10.0.0.2"}}}}]))
            }
            other => Err(Failure::runtime(format!("{other:?} was asked"))),
        });
        let call = call(Subject::NodeInstance(end("web")));
        let variables = variables.as_object().unwrap().clone();
        render("a.txt", text.as_bytes(), variables, call, ask).map_err(|failure| failure.message)
    }

    /// What Python's Jinja2 3.1 makes of these.
    #[test]
    fn texts_are_those_of_python() {
        for (template, expected) in [
            (
                "{{ t }} {{ n }} {{ f }} {{ l }} {{ m }}",
                "True None 1.0 [1, 'a', None] {'z': 1, 'a': \"it's\"}",
            ),
            ("{% for k, v in m.items() %}{{ k }}={{ v }};{% endfor %}", "z=1;a=it's;"),
            ("{{ nothing }}|{{ m.nothing }}|{{ nothing | default('x') }}", "||x"),
            ("a\n{% if t %}\nb\n{% endif %}\n", "a\n\nb\n"),
            ("{{ '<&>' }} {{ 7 // 2 }} {{ 7 / 2 }} {{ 'a' ~ t }}", "<&> 3 3.5 aTrue"),
            (
                "{{ l | join('-') }} {{ m | tojson }}",
                "1-a-None {\"z\": 1, \"a\": \"it\\u0027s\"}",
            ),
            (
                "{{ text | indent(2) }} {{ 'a,b'.split(',') }} {{ '%s!' | format('x') }}",
                "x\n  y ['a', 'b'] x!",
            ),
            ("{# gone #}{% raw %}{{ kept }}{% endraw %}", "{{ kept }}"),
        ] {
            assert_eq!(fill(template).as_deref(), Ok(expected), "{template}");
        }
    }

    #[test]
    fn ctx_is_the_one_of_scripts() {
        for (template, expected) in [
            ("{{ ctx.node.name }} of {{ ctx.deployment.id }}", "web of d1"),
            (
                "{{ ctx.node.properties['port'] }} {{ ctx.node.properties.deep.list[1] }}",
                "80 2",
            ),
            (
                "{{ ctx.instance.runtime_properties.a.b }} {{ ctx.instance.runtime_properties.get('x', 5) }}",
                "1 5",
            ),
            (
                "{{ ctx.instance.host_ip }} {{ ctx.operation.retry_number }} {{ ctx.unknown }}",
                "10.0.0.1 2 ",
            ),
            (
                "{% for r in ctx.instance.relationships %}{{ r.target.instance.runtime_properties.ip }}{% endfor %}",
                "10.0.0.2",
            ),
            (
                "{% for id, caps in ctx.capabilities.get_all().items() %}{{ id }}:{{ caps.port }}{% endfor %}",
                "db_1:5432",
            ),
        ] {
            assert_eq!(fill(template).as_deref(), Ok(expected), "{template}");
        }
    }

    #[test]
    fn what_is_wrong_is_named_with_its_line() {
        for (template, part) in [
            ("a\n{{ 1 +", "a.txt:2"),
            ("{{ nothing.at.all }}", "undefined"),
            ("{{ ctx.source.node.name }}", "relationship-instance context"),
            ("{{ ctx.returns(5) }}", "returns can't be called in a template"),
            ("{{ ctx.get_execution().id }}", "was asked"),
        ] {
            let error = fill(template).unwrap_err();
            assert!(error.contains(part), "{template}: {error}");
        }
    }

    #[test]
    fn time_and_memory_have_an_end() {
        for template in [
            "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}",
            "{% set n = namespace(x='aaaaaaaa') %}{% for i in range(60) %}{% set n.x = n.x ~ n.x %}{% endfor %}",
            "{{ 'a' * 10000000000 }}",
            "{{ 'x' | indent(1000000000) }}",
            "{{ '%1000000000s' | format(1) }}",
        ] {
            let error = fill(template).unwrap_err();
            assert!(
                error.contains("takes too long or produces too much"),
                "{template}: {error}"
            );
        }
        let error = fill("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}").unwrap_err();
        assert!(error.contains("recursion"), "{error}");
    }
}
