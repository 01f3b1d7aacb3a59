//! Parses list parameters and builds paginated responses (docs/reference/rest-api.md#lists).

use std::marker::PhantomData;

use axum::http::Method;
use conclave_model::{List, ListMetadata, ListOptions, Pagination, Strictness, parse_bool};
use conclave_runtime::compute;
use conclave_services::{Error, Result, Session, rules};
use conclave_store::{JsonText, ListQuery, NestedItem, Operator, Page, Resource, TenantScope, View};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use unicode_normalization::UnicodeNormalization;

use crate::input::{Incoming, Input};
use crate::list_filter::StoredFilter;
use crate::openapi::OperationDescription;
use crate::reply::{Include, Model, Rendered};

/// Each stored filter adds its rules to the query, so repeating them would bypass the limit on rules.
const MAX_STORED_FILTERS: usize = 10;

/// Default page size for events, which is ten times the usual default.
const EVENTS_PAGE_SIZE: i64 = 10_000;

/// A page of a list as a response.
pub(crate) type Listed<T> = Result<Rendered<List<T>>>;

/// The parameters of a request that selects objects of type `T`. This argument takes the rest of the query, so it must
/// come after any `Query`.
pub(crate) struct Selection<T> {
    pub(crate) resource: Resource,
    pub(crate) query: ListQuery,
    /// Filters that refer to stored resources.
    pub(crate) filters: Vec<StoredFilter>,
    include: Option<String>,
    size: i64,
    unknown_option: Option<String>,
    model: PhantomData<fn() -> T>,
}

impl<T: View> Input for Selection<T> {
    const IS_LIST: bool = true;

    async fn extract(request: &mut Incoming) -> Result<Self> {
        let session = request.session().await?;
        let options = request.take_query()?;
        let selection = Self::new(
            session.scope(),
            session.page_size,
            options,
            std::mem::take(&mut request.query),
        )?;
        // A read ignores unknown options, as in Cloudify, because official plugins misspell some.
        match &selection.unknown_option {
            Some(key) if request.parts.method == Method::DELETE => {
                Err(Error::bad_request(format!("this manager does not support {key} here")))
            }
            _ => Ok(selection),
        }
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.query::<ListOptions>();
        operation.field_filters(T::RESOURCE.fields());
    }
}

impl<T: View> Selection<T> {
    fn new(scope: TenantScope, page_size: i64, options: ListOptions, filters: Vec<(String, String)>) -> Result<Self> {
        let resource = T::RESOURCE;
        let size = options._size.unwrap_or(if resource == Resource::EVENTS {
            EVENTS_PAGE_SIZE
        } else {
            page_size
        });
        if size > ListOptions::MAX_SIZE || options._offset > i64::from(i32::MAX) {
            return Err(Error::bad_request(format!(
                "_size must be at most {}, and _offset at most {}",
                ListOptions::MAX_SIZE,
                i32::MAX
            )));
        }
        let field = |name: &str| name.trim_start_matches('@').replace("message.text", "message");
        let sort_key = |key: &String| (field(key.trim_start_matches(['-', '+', ' '])), key.starts_with('-'));
        let range = |range: &String| match range.splitn(3, ',').collect::<Vec<_>>()[..] {
            [name, from, to] => Ok((field(name), from.to_owned(), to.to_owned())),
            _ => Err(Error::bad_request(
                "_range: expected a field and two bounds, separated by commas",
            )),
        };
        let mut query = ListQuery {
            size: (!options._get_all_results).then_some(size),
            offset: options._offset,
            sort: options._sort.iter().map(sort_key).collect(),
            range: options._range.iter().map(range).collect::<Result<_>>()?,
            search: options._search,
            // Names are stored in NFKC form.
            search_name: options._search_name.map(|name| name.nfkc().collect()),
            is_counted: options._count != Some(false),
            ..ListQuery::all(scope)
        };
        let mut stored = Vec::new();
        let mut unknown_option = None;
        for (key, value) in filters {
            if let Some(filter) = StoredFilter::parse(resource, &key, &value) {
                if stored.len() == MAX_STORED_FILTERS {
                    let message = format!("too many filters and groups in one list (limit: {MAX_STORED_FILTERS})");
                    return Err(Error::bad_request(message));
                }
                stored.push(filter);
            } else if resource == Resource::DEPLOYMENTS && key == "_environments_only" {
                let is_set: bool = conclave_model::parse(&key, value.into(), Strictness::Strict)?;
                query.rules.extend(is_set.then(rules::environments));
            } else if key.starts_with('_') && !resource.supports_field(&key) {
                // An unknown flag that is false has no effect, so it is accepted.
                if parse_bool(&value) != Some(false) {
                    unknown_option = Some(key);
                }
            } else if resource == Resource::EVENTS && ["operation", "message"].contains(&field(&key).as_str()) {
                query.like.push((field(&key), value));
            } else if let Some((_, values)) = query.equal.iter_mut().find(|(name, _)| *name == key) {
                values.push(value);
            } else {
                query.equal.push((key, vec![value]));
            }
        }
        Ok(Self {
            resource,
            query,
            filters: stored,
            include: options._include,
            size,
            unknown_option,
            model: PhantomData,
        })
    }

    /// Adds a filter for objects whose field has one of these values.
    pub(crate) fn require(&mut self, field: &str, values: &[&str]) {
        self.query
            .equal
            .push((field.into(), values.iter().map(|value| (*value).into()).collect()));
    }

    /// Returns the values that the request requires of a field.
    pub(crate) fn values_of(&self, field: &str) -> Option<&[String]> {
        self.query
            .equal
            .iter()
            .find_map(|(name, values)| (name == field).then_some(values.as_slice()))
    }

    /// Returns the list query with the stored filters applied.
    pub(crate) async fn resolve(&self, session: &Session) -> Result<ListQuery> {
        let mut query = self.query.clone();
        for filter in &self.filters {
            filter.apply(&session.store, &mut query).await?;
        }
        Ok(query)
    }

    /// Returns the fields that the request selects from items of type `I`.
    pub(crate) fn include<I: Model>(&self) -> Result<Include> {
        Include::of::<I>(self.include.as_deref())
    }

    pub(crate) async fn fetch_unparsed(&self, session: &Session) -> Result<Page<JsonText>> {
        Ok(session
            .store
            .list_unparsed(self.resource, &self.resolve(session).await?)
            .await?)
    }

    /// Like [`Self::fetch_unparsed`], but the database builds only the fields that the request selects.
    pub(crate) async fn fetch_included(&self, session: &Session) -> Result<Page<JsonText>>
    where
        T: Model,
    {
        self.fetch_included_with(session, &[]).await
    }

    /// Like [`Self::fetch_included`], with further fields that the handler needs.
    pub(crate) async fn fetch_included_with(&self, session: &Session, needed: &[&str]) -> Result<Page<JsonText>>
    where
        T: Model,
    {
        let mut query = self.resolve(session).await?;
        query.fields = self.include::<T>()?.stored_fields::<T>();
        if let Some(fields) = &mut query.fields {
            fields.extend(needed.iter().map(|field| (*field).to_owned()));
        }
        Ok(session.store.list_unparsed(self.resource, &query).await?)
    }

    pub(crate) async fn fetch(&self, session: &Session) -> Result<Page<T>> {
        Ok(session.store.list(self.resource, &self.resolve(session).await?).await?)
    }

    /// Queries the items that are nested inside the objects. They are also filtered by `names`, and sorted by name.
    pub(crate) async fn fetch_nested<I: DeserializeOwned>(
        &self,
        session: &Session,
        part: &NestedItem,
        names: &[(Operator, Vec<String>)],
    ) -> Result<Page<I>> {
        if !self.query.sort.is_empty() {
            return Err(Error::bad_request("this manager does not support _sort here"));
        }
        Ok(session
            .store
            .list_nested(self.resource, part, names, &self.resolve(session).await?)
            .await?)
    }

    /// Responds with typed items.
    pub(crate) async fn respond<I: Model>(&self, page: Page<I>) -> Listed<I> {
        let serialize = move || page.try_map(|item| JsonText::of(&item));
        self.respond_unparsed(compute(serialize).await??)
    }

    /// Responds with objects as the database serialized them.
    pub(crate) fn respond_unparsed<I: Model>(&self, page: Page<JsonText>) -> Listed<I> {
        let pagination = Pagination {
            total: page.total,
            size: self.size,
            offset: self.query.offset,
        };
        let metadata = ListMetadata {
            pagination,
            filtered: page.filtered,
        };
        let envelope = serde_json::json!({"metadata": metadata});
        Ok(Rendered::page::<I>(page.items, self.include::<I>()?, &envelope))
    }
}

/// Returns a page of the resources that the caller can see.
pub(crate) async fn list<T: View + Model>(session: &Session, selection: Selection<T>) -> Listed<T> {
    selection.respond_unparsed(selection.fetch_included(session).await?)
}

/// The parameters of a list that does not come from the database.
#[derive(Default, serde::Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct Paging {
    /// The maximum number of items.
    _size: Option<usize>,
    /// The number of items to skip.
    _offset: usize,
    /// Returns only items whose name contains this text.
    _search: String,
}

impl Paging {
    pub(crate) fn apply<T>(&self, mut items: Vec<T>, name: fn(&T) -> &str) -> List<T> {
        items.retain(|item| name(item).contains(&self._search));
        let mut list = List::complete(items);
        let size = self._size.unwrap_or(List::<T>::DEFAULT_SIZE as usize);
        list.items = list.items.into_iter().skip(self._offset).take(size).collect();
        (list.metadata.pagination.size, list.metadata.pagination.offset) = (size as i64, self._offset as i64);
        list
    }
}

#[cfg(test)]
mod tests {
    use conclave_model::{Event, Node};
    use serde_json::json;

    use super::*;
    use crate::input::query_pairs;

    fn select<T: View>(options: serde_json::Value, filters: &str) -> Result<Selection<T>> {
        let options = conclave_model::parse("", options, Strictness::Strict)?;
        Selection::new(TenantScope::All, 1000, options, query_pairs(Some(filters)))
    }

    #[test]
    fn list_parameters_are_parsed_and_validated() {
        let options = json!({"_sort": ["-@timestamp"], "_offset": "5"});
        let query = select::<Event>(options, "type=a&type=b&message.text=%25x%25")
            .unwrap()
            .query;
        assert_eq!(query.equal, [("type".into(), vec!["a".into(), "b".into()])]);
        assert_eq!(query.sort, [("timestamp".to_owned(), true)]);
        assert_eq!((query.offset, query.size), (5, Some(EVENTS_PAGE_SIZE)));
        assert_eq!(query.like, [("message".to_owned(), "%x%".to_owned())]);
        for options in [
            json!({"_size": "-1"}),
            json!({"_size": "100001"}),
            json!({"_range": ["timestamp"]}),
            json!({"_count": "no"}),
        ] {
            assert!(select::<Node>(options.clone(), "").is_err(), "{options}");
        }
        let unknown_option = |query| select::<Node>(json!({}), query).unwrap().unknown_option;
        assert_eq!(unknown_option("_colour=false"), None);
        assert_eq!(unknown_option("_colour=red").unwrap(), "_colour");
        let unknown = select::<Node>(json!({"_include": "id,nope"}), "")
            .unwrap()
            .include::<Node>();
        assert_eq!(
            unknown.err().unwrap().code,
            conclave_model::ErrorCode::NoSuchIncludeField
        );
    }
}
