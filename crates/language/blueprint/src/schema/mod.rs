//! Schemas of properties and data types, and the validation and completion of values
//! (docs/reference/language.md#properties-and-data-types).
//!
//! This module works on plan values, so inputs for a plan that was stored long ago are completed in the same way as
//! values in a blueprint.

mod complete;

pub use complete::complete;
pub(crate) use complete::{Completion, PropertyError, PropertyErrorKind};

pub use crate::primitive::{is_id_type, is_primitive, is_valid_regex, matches_primitive_type, primitive_types};

use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::sync::Arc;

use crate::document::Named;
use crate::{Map, Text, Value};

/// The schema of one property.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Property {
    /// `None` allows any value.
    pub(crate) type_name: Option<Text>,
    /// The default, completed with the defaults of its data type.
    pub(crate) default: Option<Value>,
    /// The default as written in the type itself, before inheritance.
    pub(crate) own_default: Option<Value>,
    pub(crate) required: bool,
    /// The schema in plan format.
    pub(crate) plan_form: Map,
    /// Whether the default is known to be valid, so that it need not be checked again unless it is overridden.
    pub(crate) default_validity: DefaultValidity,
}

/// Whether a default passes validation and can be used unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DefaultValidity {
    /// Valid, including all required properties.
    pub(crate) strict: bool,
    /// Valid if missing required properties are ignored.
    pub(crate) lenient: bool,
}

/// Properties by name.
pub(crate) type Properties = Named<Property>;

/// The property that marks a type which comes from a missing plugin, and so may have any other property. Derived types
/// inherit the mark, and completed values contain it. Only `validate_offline` creates it, and returns no plan.
pub(crate) const ANY_PROPERTY: &str = "\0any";

/// Returns the properties of a type that a missing plugin is assumed to define.
pub(crate) fn unknown_properties() -> Arc<Properties> {
    let mark = Property::from_plan(Map::from_iter([("default", Value::Null)]));
    Arc::new(Properties::from_iter([(ANY_PROPERTY.into(), mark)]))
}

/// Data types by name.
#[derive(Debug, Clone, Default)]
pub struct DataTypes {
    types: HashMap<Text, Arc<Properties>, BuildHasherDefault<rustc_hash::FxHasher>>,
    /// The properties of every other type, if a missing plugin may define it.
    fallback: Option<Arc<Properties>>,
}

impl DataTypes {
    pub(crate) fn allow_unknown_types(&mut self) {
        self.fallback = Some(unknown_properties());
    }

    /// Reads the `data_types` section of a plan.
    pub fn new(section: &Map) -> Self {
        let mut types = Self::default();
        for (name, data_type) in section.iter() {
            let properties = data_type.get("properties").and_then(Value::as_map);
            let read = |(name, schema): (&Text, &Value)| {
                let plan_form = schema.as_map().cloned().unwrap_or_default();
                (name.clone(), Property::from_plan(plan_form))
            };
            let properties = properties.into_iter().flat_map(Map::iter).map(read).collect();
            types.insert(name.clone(), Arc::new(properties));
        }
        types
    }

    pub(crate) fn insert(&mut self, name: Text, properties: Arc<Properties>) {
        self.types.insert(name, properties);
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Arc<Properties>> {
        self.types.get(name).or(self.fallback.as_ref())
    }
}

impl Property {
    /// Creates a property from a schema in a plan, which is already complete.
    pub(crate) fn from_plan(plan_form: Map) -> Self {
        Self {
            type_name: plan_form.get("type").and_then(Value::as_str).map(Text::from),
            default: plan_form.get("default").cloned(),
            own_default: None,
            required: plan_form.get("required").is_none_or(Value::is_truthy),
            default_validity: DefaultValidity::default(),
            plan_form,
        }
    }

    /// Validates the default and caches the result.
    pub(crate) fn cache_default_validity(&mut self, types: &DataTypes) {
        let Some(default) = &self.default else { return };
        let check = |lenient| {
            let mut completion = Completion::new(types, lenient);
            completion.value(default, Some(default), self.type_name.as_deref());
            completion.errors.is_empty()
        };
        self.default_validity = DefaultValidity {
            strict: check(false),
            lenient: check(true),
        };
    }
}
