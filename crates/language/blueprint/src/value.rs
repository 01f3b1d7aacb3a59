//! The value type of plans: JSON values plus the YAML values that JSON cannot represent, with structural sharing.
//!
//! A plan with thousands of node templates repeats the operations and properties of a few types. [`Value`] is therefore
//! cheap to clone (strings, lists and mappings are reference-counted) and is copied only on write.

use std::fmt;
use std::hash::BuildHasherDefault;
use std::sync::Arc;

use conclave_yaml::{Kind, Node};
use indexmap::{Equivalent, IndexMap};
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, SerializeMap, Serializer};

/// A reference-counted string.
pub type Text = Arc<str>;

/// Keys are names from blueprints, and the YAML parser's limits bound their number, so a fast hash is sufficient. A
/// hash without a random seed also keeps this crate deterministic.
type Entries = IndexMap<Text, Value, BuildHasherDefault<rustc_hash::FxHasher>>;

/// A value in a plan.
///
/// An integer and a float are different values even if they are numerically equal, as in the language that plans come
/// from.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Value {
    #[default]
    Null,
    Bool(bool),
    Int(i64),
    /// An integer that does not fit in `i64`, as decimal digits.
    BigInt(Text),
    /// A floating-point number, including the infinities.
    Float(f64),
    String(Text),
    /// A YAML 1.1 date or timestamp, as a string.
    Date(Text),
    List(Arc<Vec<Value>>),
    Map(Map),
}

/// A map from strings to values that preserves insertion order. Equality ignores the order.
#[derive(Clone, Default)]
pub struct Map(Arc<Entries>);

impl Map {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn with_capacity(count: usize) -> Self {
        Self(Arc::new(Entries::with_capacity_and_hasher(count, Default::default())))
    }

    pub fn get<K: ?Sized + std::hash::Hash + Equivalent<Text>>(&self, key: &K) -> Option<&Value> {
        self.0.get(key)
    }

    /// Returns a mutable reference to the value of `key`. Copies the map first if it is shared.
    pub fn get_mut<K: ?Sized + std::hash::Hash + Equivalent<Text>>(&mut self, key: &K) -> Option<&mut Value> {
        Arc::make_mut(&mut self.0).get_mut(key)
    }

    pub fn contains_key<K: ?Sized + std::hash::Hash + Equivalent<Text>>(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    /// Sets `key` and returns its previous value. An existing key keeps its position.
    pub fn insert(&mut self, key: impl Into<Text>, value: impl Into<Value>) -> Option<Value> {
        Arc::make_mut(&mut self.0).insert(key.into(), value.into())
    }

    /// Removes `key` and preserves the order of the other entries.
    pub fn remove<K: ?Sized + std::hash::Hash + Equivalent<Text>>(&mut self, key: &K) -> Option<Value> {
        Arc::make_mut(&mut self.0).shift_remove(key)
    }

    /// Returns the value of `key`, inserting null first if the key is missing.
    pub fn entry(&mut self, key: impl Into<Text>) -> &mut Value {
        Arc::make_mut(&mut self.0).entry(key.into()).or_default()
    }

    /// Iterates over the entries in insertion order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&Text, &Value)> + ExactSizeIterator {
        self.0.iter()
    }

    /// Iterates over the entries in insertion order, with mutable values.
    pub fn iter_mut(&mut self) -> impl DoubleEndedIterator<Item = (&Text, &mut Value)> + ExactSizeIterator {
        Arc::make_mut(&mut self.0).iter_mut()
    }

    /// Iterates over the keys in insertion order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &Text> + ExactSizeIterator {
        self.0.keys()
    }

    /// Iterates over the values in insertion order.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &Value> + ExactSizeIterator {
        self.0.values()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether both maps share one allocation. This is a fast check that implies equality.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the address of the allocation. It can serve as a cache key for as long as the map is alive.
    pub fn address(&self) -> usize {
        Arc::as_ptr(&self.0) as usize
    }
}

impl PartialEq for Map {
    fn eq(&self, other: &Self) -> bool {
        self.ptr_eq(other) || self.0 == other.0
    }
}

impl fmt::Debug for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Into<Text>, V: Into<Value>> FromIterator<(K, V)> for Map {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self(Arc::new(
            entries
                .into_iter()
                .map(|(key, value)| (key.into(), value.into()))
                .collect(),
        ))
    }
}

impl<K: Into<Text>, V: Into<Value>> Extend<(K, V)> for Map {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        Arc::make_mut(&mut self.0).extend(entries.into_iter().map(|(key, value)| (key.into(), value.into())));
    }
}

impl Value {
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    pub fn as_bool(&self) -> Option<bool> {
        match self {
            Self::Bool(value) => Some(*value),
            _ => None,
        }
    }

    /// Returns the value if it is an integer that fits in `i64`.
    pub fn as_i64(&self) -> Option<i64> {
        match self {
            Self::Int(value) => Some(*value),
            _ => None,
        }
    }

    pub fn as_list(&self) -> Option<&[Value]> {
        match self {
            Self::List(items) => Some(items),
            _ => None,
        }
    }

    pub fn as_list_mut(&mut self) -> Option<&mut Vec<Value>> {
        match self {
            Self::List(items) => Some(Arc::make_mut(items)),
            _ => None,
        }
    }

    pub fn as_map(&self) -> Option<&Map> {
        match self {
            Self::Map(map) => Some(map),
            _ => None,
        }
    }

    pub fn as_map_mut(&mut self) -> Option<&mut Map> {
        match self {
            Self::Map(map) => Some(map),
            _ => None,
        }
    }

    /// Returns the value of `key` if this is a mapping that contains the key.
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.as_map()?.get(key)
    }

    /// Returns whether the value is truthy by Python's rules: null, false, zero and empty values are not.
    pub fn is_truthy(&self) -> bool {
        match self {
            Self::Null => false,
            Self::Bool(value) => *value,
            Self::Int(value) => *value != 0,
            Self::Float(value) => *value != 0.0,
            Self::String(text) => !text.is_empty(),
            Self::BigInt(_) | Self::Date(_) => true,
            Self::List(items) => !items.is_empty(),
            Self::Map(map) => !map.is_empty(),
        }
    }

    /// Converts the value to JSON. Integers beyond 64 bits become `{"$int": …}`, infinities become `{"$float": …}`, and
    /// dates become `{"$date": …}` or `{"$datetime": …}`.
    pub fn to_json(&self) -> serde_json::Value {
        match self {
            Self::Null => serde_json::Value::Null,
            Self::Bool(value) => (*value).into(),
            Self::Int(value) => (*value).into(),
            Self::BigInt(digits) => digits
                .parse::<u64>()
                .map_or_else(|_| serde_json::json!({ INT_TAG: **digits }), serde_json::Value::from),
            Self::Float(value) => serde_json::Number::from_f64(*value).map_or_else(
                || serde_json::json!({ "$float": non_finite_name(*value) }),
                serde_json::Value::Number,
            ),
            Self::String(text) => (**text).into(),
            Self::Date(text) => serde_json::json!({ date_tag(text): **text }),
            Self::List(items) => items.iter().map(Self::to_json).collect(),
            Self::Map(map) => map
                .iter()
                .map(|(key, value)| (key.to_string(), value.to_json()))
                .collect::<serde_json::Map<_, _>>()
                .into(),
        }
    }
}

/// Tag for an integer that JSON parsers would round.
const INT_TAG: &str = "$int";

/// Parses the value of an `$int` tag.
fn parse_tagged_int(value: &Value) -> Option<Value> {
    let digits = value.as_str()?;
    let unsigned = digits.strip_prefix('-').unwrap_or(digits);
    let is_number = !unsigned.is_empty() && unsigned.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| Value::BigInt(digits.into()))
}

/// Returns the tag for a date or timestamp. A date without a time has ten characters.
fn date_tag(text: &str) -> &'static str {
    if text.len() > 10 { "$datetime" } else { "$date" }
}

fn non_finite_name(value: f64) -> &'static str {
    match value {
        value if value.is_nan() => "nan",
        value if value > 0.0 => "inf",
        _ => "-inf",
    }
}

/// Produces the same output as [`Value::to_json`], without building a JSON tree first.
impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_unit(),
            Self::Bool(value) => serializer.serialize_bool(*value),
            Self::Int(value) => serializer.serialize_i64(*value),
            Self::Float(value) if value.is_finite() => serializer.serialize_f64(*value),
            Self::BigInt(_) => self.to_json().serialize(serializer),
            Self::Float(value) => serialize_tagged(serializer, "$float", non_finite_name(*value)),
            Self::String(text) => serializer.serialize_str(text),
            Self::Date(text) => serialize_tagged(serializer, date_tag(text), text),
            Self::List(items) => serializer.collect_seq(items.iter()),
            Self::Map(map) => map.serialize(serializer),
        }
    }
}

fn serialize_tagged<S: Serializer>(serializer: S, tag: &str, text: &str) -> Result<S::Ok, S::Error> {
    let mut map = serializer.serialize_map(Some(1))?;
    map.serialize_entry(tag, text)?;
    map.end()
}

impl Serialize for Map {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

impl<'de> Deserialize<'de> for Map {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::Map(map) => Ok(map),
            Value::Null => Ok(Self::new()),
            _ => Err(de::Error::custom("a mapping is expected")),
        }
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Int(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(i64::try_from(value).map_or_else(|_| Value::BigInt(value.to_string().into()), Value::Int))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Value::Float(value))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element::<Value>()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut entries = Entries::default();
        while let Some((key, value)) = access.next_entry::<Text, Value>()? {
            entries.insert(key, value);
        }
        let tagged = entries.get(INT_TAG).filter(|_| entries.len() == 1);
        let int = tagged.and_then(parse_tagged_int);
        Ok(int.unwrap_or_else(|| Value::Map(Map(Arc::new(entries)))))
    }
}

/// Formats the value as JSON.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

impl From<&serde_json::Value> for Value {
    fn from(json: &serde_json::Value) -> Self {
        match json {
            serde_json::Value::Null => Self::Null,
            serde_json::Value::Bool(value) => Self::Bool(*value),
            serde_json::Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(value), _) => Self::Int(value),
                (None, Some(value)) => Self::BigInt(value.to_string().into()),
                (None, None) => Self::Float(number.as_f64().unwrap_or(f64::INFINITY)),
            },
            serde_json::Value::String(text) => Self::String(text.as_str().into()),
            serde_json::Value::Array(items) => Self::List(Arc::new(items.iter().map(Self::from).collect())),
            serde_json::Value::Object(entries) => {
                let tagged = entries.get(INT_TAG).filter(|_| entries.len() == 1);
                let int = tagged.and_then(|value| parse_tagged_int(&Self::from(value)));
                int.unwrap_or_else(|| {
                    let entries = entries.iter().map(|(key, value)| (key.as_str(), Self::from(value)));
                    Self::Map(entries.collect())
                })
            }
        }
    }
}

impl From<serde_json::Value> for Value {
    fn from(json: serde_json::Value) -> Self {
        Self::from(&json)
    }
}

/// Converts a YAML node. Non-string keys are converted to their JSON text.
impl From<&Node> for Value {
    fn from(node: &Node) -> Self {
        match &node.kind {
            Kind::Null => Self::Null,
            Kind::Bool(value) => Self::Bool(*value),
            Kind::Int(value) => Self::Int(*value),
            Kind::BigInt(digits) => Self::BigInt(digits.clone()),
            Kind::Float(value) => Self::Float(*value),
            Kind::Str(text) => Self::String(text.clone()),
            Kind::Timestamp(text) => Self::Date(text.clone()),
            Kind::Seq(items) => Self::List(Arc::new(items.iter().map(Self::from).collect())),
            Kind::Map(entries) => Self::Map(
                entries
                    .iter()
                    .map(|(key, value)| {
                        let name = key.as_shared_str().cloned().unwrap_or_else(|| key.key_string().into());
                        (name, Self::from(value))
                    })
                    .collect(),
            ),
        }
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<i64> for Value {
    fn from(value: i64) -> Self {
        Self::Int(value)
    }
}

impl From<f64> for Value {
    fn from(value: f64) -> Self {
        Self::Float(value)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::String(text.into())
    }
}

impl From<Text> for Value {
    fn from(text: Text) -> Self {
        Self::String(text)
    }
}

impl From<&Text> for Value {
    fn from(text: &Text) -> Self {
        Self::String(text.clone())
    }
}

impl From<Map> for Value {
    fn from(map: Map) -> Self {
        Self::Map(map)
    }
}

impl<V: Into<Value>> From<Vec<V>> for Value {
    fn from(items: Vec<V>) -> Self {
        Self::List(Arc::new(items.into_iter().map(Into::into).collect()))
    }
}

impl<V: Into<Value>> From<Option<V>> for Value {
    fn from(value: Option<V>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl<V: Into<Value>> FromIterator<V> for Value {
    fn from_iter<I: IntoIterator<Item = V>>(items: I) -> Self {
        Self::List(Arc::new(items.into_iter().map(Into::into).collect()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn modifying_a_clone_leaves_the_original_unchanged() {
        let first = Map::from_iter([("a", Value::from(json!({"b": [1]})))]);
        let mut second = first.clone();
        assert!(first.ptr_eq(&second));
        second.entry("a").as_map_mut().unwrap().insert("b", 2i64);
        assert_eq!(Value::from(first).to_json(), json!({"a": {"b": [1]}}));
        assert_eq!(Value::from(second).to_json(), json!({"a": {"b": 2}}));
    }

    #[test]
    fn json_round_trips() {
        let json = json!({"null": null, "list": [true, 1, 1.5, "x", u64::MAX], "map": {}});
        let value = Value::from(&json);
        assert_eq!(value.to_json(), json);
        assert_eq!(serde_json::to_value(&value).unwrap(), json);
        assert_ne!(Value::Int(1), Value::Float(1.0));
    }

    #[test]
    fn big_integers_keep_their_precision() {
        let value = Value::from_iter([
            Value::BigInt("18446744073709551616".into()),
            Value::BigInt(u64::MAX.to_string().into()),
        ]);
        let text = r#"[{"$int":"18446744073709551616"},18446744073709551615]"#;
        assert_eq!(value.to_string(), text);
        assert_eq!(serde_json::from_str::<Value>(text).unwrap(), value);
        assert_eq!(Value::from(value.to_json()), value);
    }

    #[test]
    fn non_json_values_are_tagged() {
        let value = Value::from_iter([Value::Float(f64::NEG_INFINITY), Value::Date("2024-01-01".into())]);
        assert_eq!(value.to_string(), r#"[{"$float":"-inf"},{"$date":"2024-01-01"}]"#);
    }
}
