//! Renders Jinja2 templates as Python does, with `ctx` as a variable. Rendering does no I/O of its own, but may be
//! slow.

use std::fmt;
use std::sync::Arc;

use minijinja::value::{Object, ObjectRepr, Serde};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, State, Value};
use serde_json::Map;

use super::arguments::{Arguments, CtxError};
use super::attributes::CtxAttribute;
use super::model::query;
use super::query::ManagerQuery;
use crate::call::OperationCall;

/// Limits the CPU time and memory of one template to about one second and 64 bytes per unit of fuel.
const FUEL: u64 = 2_000_000;
pub(crate) const ERROR_TYPE: &str = "TemplateError";
/// Maximum size of a template.
const MAX_TEMPLATE_BYTES: usize = 16 * 1024 * 1024;

/// Callback that runs a query for a template. It may block.
pub(crate) type QueryHandler = Arc<dyn Fn(&ManagerQuery) -> Result<serde_json::Value, CtxError> + Send + Sync>;

/// Returns whether a file contains template syntax. Other files are passed through unchanged.
pub(crate) fn is_template(content: &[u8]) -> bool {
    content.windows(2).any(|pair| matches!(pair, b"{{" | b"{#" | b"{%"))
}

pub(crate) fn failure(path: &str, reason: &dyn fmt::Display) -> CtxError {
    CtxError {
        type_name: ERROR_TYPE,
        message: format!("failed to render template {path}: {reason}"),
    }
}

/// Renders a template. It can overflow the stack, so only [`crate::render`] calls it.
pub(crate) fn render(
    path: &str,
    content: &[u8],
    variables: Map<String, serde_json::Value>,
    call: OperationCall,
    query_handler: QueryHandler,
) -> Result<String, CtxError> {
    let failed = |reason: &dyn fmt::Display| failure(path, reason);
    if content.len() > MAX_TEMPLATE_BYTES {
        return Err(failed(&format_args!("it is larger than {MAX_TEMPLATE_BYTES} bytes")));
    }
    let text = std::str::from_utf8(content).map_err(|error| failed(&error))?;
    let mut environment = Environment::new();
    minijinja_contrib::add_to_environment(&mut environment);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_unknown_method_callback(call_python_method);
    environment.set_fuel(Some(FUEL));
    let ctx = CtxObject {
        call: Arc::new(call),
        attribute: CtxAttribute::Root,
        query_handler,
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

/// Implements Python's methods on template values.
fn call_python_method(state: &mut State<'_, '_>, value: &Value, method: &str, args: &[Value]) -> Result<Value, Error> {
    // In templates, `ctx.capabilities` is already the mapping that `get_all` returns.
    if method == "get_all" && args.is_empty() {
        return Ok(value.clone());
    }
    minijinja_contrib::pycompat::unknown_method_callback(state, value, method, args)
}

/// A template object for an attribute of `ctx` that is not a plain value.
struct CtxObject {
    call: Arc<OperationCall>,
    attribute: CtxAttribute,
    query_handler: QueryHandler,
}

impl fmt::Debug for CtxObject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.attribute {
            CtxAttribute::Plugin => formatter.write_str(&self.call.plugin.name),
            _ => write!(formatter, "<ctx: {:?}>", self.attribute),
        }
    }
}

impl CtxObject {
    fn resolve(&self, attribute: CtxAttribute) -> Result<Value, CtxError> {
        Ok(match attribute {
            CtxAttribute::Value(value) => Value::from(Serde(value)),
            CtxAttribute::Query(manager_query) => Value::from(Serde((self.query_handler)(&manager_query)?)),
            CtxAttribute::RuntimeProperties(which) => {
                let end = self.call.subject.end(which);
                Value::from(Serde(end.map(|end| &end.instance.runtime_properties)))
            }
            attribute => Value::from_object(Self {
                call: Arc::clone(&self.call),
                attribute,
                query_handler: Arc::clone(&self.query_handler),
            }),
        })
    }

    fn call_query_function(&self, name: &str, args: &[Value]) -> Result<Value, CtxError> {
        let rejected = || CtxError::runtime(format!("{name} can't be called in a template"));
        let Some(CtxAttribute::Function(function)) = self.attribute.attribute(&self.call, name)? else {
            return Err(rejected());
        };
        let args: Result<Vec<_>, _> = args.iter().map(serde_json::to_value).collect();
        let args = args.map_err(|error| CtxError::runtime(error.to_string()))?;
        let manager_query = query(function, &Arguments::bind(function, &args)?).ok_or_else(rejected)?;
        self.resolve(CtxAttribute::Query(manager_query))
    }
}

impl Object for CtxObject {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let found = self.attribute.attribute(&self.call, key.as_str()?);
        let value = found.transpose()?.and_then(|attribute| self.resolve(attribute));
        // The template engine raises an error value when the template uses it.
        Some(value.unwrap_or_else(|failure| Value::from(to_template_error(failure))))
    }

    fn call_method(self: &Arc<Self>, _: &mut State<'_, '_>, method: &str, args: &[Value]) -> Result<Value, Error> {
        self.call_query_function(method, args).map_err(to_template_error)
    }
}

fn to_template_error(failure: CtxError) -> Error {
    Error::new(ErrorKind::InvalidOperation, failure.message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{call, end};
    use super::*;
    use crate::call::Subject;

    fn render_str(text: &str) -> Result<String, String> {
        let variables = json!({
            "t": true, "n": null, "f": 1.0, "l": [1, "a", null], "m": {"z": 1, "a": "it's"}, "text": "x\ny",
        });
        let query_handler: QueryHandler = Arc::new(|query| match query {
            ManagerQuery::Capabilities => Ok(json!({"db_1": {"port": 5432}})),
            ManagerQuery::Relationships(_) => {
                Ok(json!([{"target": {"instance": {"runtime_properties": {"ip": "10.0.0.2"}}}}]))
            }
            other => Err(CtxError::runtime(format!("{other:?} was asked"))),
        });
        let call = call(Subject::NodeInstance(end("web")));
        let variables = variables.as_object().unwrap().clone();
        render("a.txt", text.as_bytes(), variables, call, query_handler).map_err(|failure| failure.message)
    }

    /// The expected values are the output of Python's Jinja2 3.1.
    #[test]
    fn output_matches_python_jinja2() {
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
            assert_eq!(render_str(template).as_deref(), Ok(expected), "{template}");
        }
    }

    #[test]
    fn templates_can_read_ctx() {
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
            assert_eq!(render_str(template).as_deref(), Ok(expected), "{template}");
        }
    }

    #[test]
    fn errors_report_cause_and_line() {
        for (template, part) in [
            ("a\n{{ 1 +", "a.txt:2"),
            ("{{ nothing.at.all }}", "undefined"),
            ("{{ ctx.source.node.name }}", "relationship-instance context"),
            ("{{ ctx.returns(5) }}", "returns can't be called in a template"),
            ("{{ ctx.get_execution().id }}", "was asked"),
        ] {
            let error = render_str(template).unwrap_err();
            assert!(error.contains(part), "{template}: {error}");
        }
    }

    #[test]
    fn time_and_memory_are_limited() {
        for template in [
            "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}",
            "{% set n = namespace(x='aaaaaaaa') %}{% for i in range(60) %}{% set n.x = n.x ~ n.x %}{% endfor %}",
            "{{ 'a' * 10000000000 }}",
            "{{ 'x' | indent(1000000000) }}",
            "{{ '%1000000000s' | format(1) }}",
        ] {
            let error = render_str(template).unwrap_err();
            assert!(
                error.contains("takes too long or produces too much"),
                "{template}: {error}"
            );
        }
        let error = render_str("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}").unwrap_err();
        assert!(error.contains("recursion"), "{error}");
    }

    #[test]
    fn include_and_extends_are_rejected() {
        for statement in ["include", "extends"] {
            let error = render_str(&format!("{{% {statement} 'other.txt' %}}")).unwrap_err();
            assert!(error.contains(&format!("unknown statement {statement}")), "{error}");
        }
    }
}
