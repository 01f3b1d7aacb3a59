//! Takes values through a form and back, as a browser does.

use conclave_model::stored;
use proptest::prelude::*;

use super::*;

fn strings() -> impl Strategy<Value = String> {
    let confusing = [
        "",
        " ",
        "true",
        "null",
        "1",
        "1.10",
        "[a]",
        "{}",
        "{get_secret: a}",
        "\"a\"",
        "a\r\nb",
        "\na\n",
        "a: b",
        "<&>",
    ];
    prop_oneof![
        proptest::sample::select(confusing.to_vec()).prop_map(str::to_owned),
        "[ -~\\n\\t\\r\\x00é]{0,12}",
    ]
}

fn calls() -> impl Strategy<Value = Value> {
    strings().prop_map(|key| json!({"get_secret": key}))
}

fn values() -> impl Strategy<Value = Value> {
    let scalars = prop_oneof![
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        (-4000..4000).prop_map(|number| Value::from(f64::from(number) / 8.0)),
        strings().prop_map(Value::from),
        calls(),
    ];
    scalars.prop_recursive(2, 8, 3, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            proptest::collection::vec((strings(), inner), 0..3).prop_map(Value::from_iter),
        ]
    })
}

/// Generates a type's name, and two values that an input of that type can have.
fn typed_values() -> impl Strategy<Value = (&'static str, Value, Value)> {
    let text = || prop_oneof![strings().prop_map(Value::from), calls()].boxed();
    let list = proptest::collection::vec(values(), 0..3).prop_map(Value::from);
    let types = [
        ("", values().boxed()),
        ("string", text()),
        ("textarea", text()),
        ("integer", any::<i64>().prop_map(Value::from).boxed()),
        ("boolean", any::<bool>().prop_map(Value::from).boxed()),
        ("list", prop_oneof![list, calls()].boxed()),
    ];
    let pairs = types.map(|(name, values)| (Just(name), values.clone(), values));
    proptest::strategy::Union::new(pairs)
}

fn form(type_name: &str, default: &Value) -> Form {
    let declared = json!({"x": {"type": type_name, "default": default}});
    Form::for_inputs(stored::read::<Declarations>(&declared), &DataTypes::new())
}

/// Submits a field's text as a browser does, and returns the value that the deployment then has.
fn submit(mut form: Form, text: &str) -> Option<Value> {
    let default = form.fields[0].default().clone();
    let sent = text
        .replace("\r\n", "\n")
        .replace(['\r', '\n'], "\r\n")
        .replace('\0', "\u{fffd}");
    let values = form.parse(&FormData(vec![(format!("{PREFIX}x"), sent)]))?;
    Some(values.get("x").cloned().unwrap_or(default))
}

proptest! {
    #[test]
    fn a_value_is_stored_as_the_form_shows_it((type_name, default, value) in typed_values()) {
        let kind = form(type_name, &default).fields[0].kind;
        let unchanged = submit(form(type_name, &default), &kind.format_value(&default));
        prop_assert_eq!(unchanged, Some(default.clone()));
        // A checkbox can hold nothing but a boolean.
        if kind != FieldKind::Checkbox || value.is_boolean() {
            let changed = submit(form(type_name, &default), &kind.format_value(&value));
            prop_assert_eq!(changed, Some(value));
        }
    }
}

#[test]
fn a_cleared_field_never_becomes_its_default() {
    assert_eq!(submit(form("string", &json!("a")), ""), Some(json!("")));
    assert_eq!(submit(form("", &json!(1)), ""), Some(json!("")));
    assert_eq!(submit(form("integer", &json!(1)), ""), None);
    assert_eq!(submit(form("list", &json!(["a"])), ""), None);
}
