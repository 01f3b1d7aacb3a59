//! Types that many resources share.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{TenantName, Username};

/// A mapping whose keys and values belong to users, such as inputs.
pub type JsonObject = serde_json::Map<String, Value>;

/// A time in UTC, with milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct Time(pub jiff::Timestamp);

impl Serialize for Time {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:.3}", self.0))
    }
}

string_enum! {
    /// Who can see a resource, from narrowest to widest.
    #[derive(Copy)]
    VisibilityLevel { Private = "private", Tenant = "tenant", Global = "global", }
}

/// The fields of every resource that belongs to a tenant.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Ownership {
    pub tenant_name: TenantName,
    pub created_by: Option<Username>,
    pub visibility: VisibilityLevel,
    /// The former name of `visibility`.
    pub resource_availability: VisibilityLevel,
    pub private_resource: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SetVisibility {
    pub visibility: Option<VisibilityLevel>,
    /// The former way to request private visibility.
    pub private_resource: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Label {
    pub key: String,
    pub value: String,
    pub created_at: Option<String>,
    pub created_by: Option<Username>,
}

/// Labels in a request, each as `{"env": "prod"}`, `{"tier": ["a", "b"]}` or `{"key": "env", "value": "prod"}`.
pub type RequestedLabels = Vec<JsonObject>;

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Force {
    /// Skips the checks that would reject the request.
    pub force: bool,
}

/// The data of an event in the change stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChangeEvent {
    pub id: String,
    pub state: Option<String>,
    pub action: String,
    /// The resource as its list shows it, unless it has been deleted.
    pub object: Option<Value>,
    pub tenant_name: Option<TenantName>,
}

/// A page of a list.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "List_of_{T}")]
pub struct List<T> {
    pub items: Vec<T>,
    pub metadata: ListMetadata,
}

impl<T> List<T> {
    pub const DEFAULT_SIZE: i64 = 1000;

    /// Returns a list that has only one page.
    pub fn complete(items: Vec<T>) -> Self {
        let pagination = Pagination {
            total: items.len() as i64,
            size: Self::DEFAULT_SIZE,
            offset: 0,
        };
        Self {
            items,
            metadata: ListMetadata {
                pagination,
                filtered: None,
            },
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ListMetadata {
    pub pagination: Pagination,
    /// The number of items that the filter rules excluded, if there are rules.
    pub filtered: Option<i64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Pagination {
    /// The number of items on all pages.
    pub total: i64,
    pub size: i64,
    pub offset: i64,
}

/// The parameters of every list. Any other parameter names a field and a value that it must have.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListOptions {
    /// The maximum number of items.
    #[schemars(range(min = 0))]
    pub _size: Option<i64>,
    /// The number of items to skip.
    #[schemars(range(min = 0))]
    pub _offset: i64,
    /// Returns all items, whatever `_size` is.
    pub _get_all_results: bool,
    /// With `false`, the total is not counted.
    pub _count: Option<bool>,
    /// The fields to return, separated by commas.
    pub _include: Option<String>,
    /// The fields to sort by. A minus sign before a field reverses the order.
    pub _sort: Vec<String>,
    /// Returns only items whose ID or name contains this text.
    pub _search: Option<String>,
    /// Returns only items whose display name contains this text.
    pub _search_name: Option<String>,
    /// A time field with its start and end, separated by commas. Either time may be empty.
    pub _range: Vec<String>,
    /// Includes the items of all tenants that the caller can see.
    pub _all_tenants: bool,
}

/// Returns `None` for an empty string, which clients send to mean no value.
pub fn non_empty<T: std::ops::Deref<Target = str>>(text: Option<T>) -> Option<T> {
    text.filter(|text| !text.is_empty())
}

impl From<VisibilityLevel> for SetVisibility {
    fn from(level: VisibilityLevel) -> Self {
        Self {
            visibility: Some(level),
            private_resource: None,
        }
    }
}

impl ListOptions {
    pub const MAX_SIZE: i64 = 100_000;
}
