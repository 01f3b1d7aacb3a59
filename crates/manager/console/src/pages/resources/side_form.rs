//! The form beside a list, which creates a resource or edits one of its rows.

use conclave_auth::Permission;
use conclave_model::stored::DataTypes;
use http::StatusCode;
use jiff::tz::TimeZone;
use maud::{Markup, html};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::form_field::FormField;
use super::{ResourceType, Sequel, send_all};
use crate::api::{ApiError, ApiRequest};
use crate::components::alert;
use crate::form_data::FormData;
use crate::pages::commands::{PASSWORD_PLACEHOLDER, render_differing_commands};
use crate::pages::inputs::{Form, PASSWORD};
use crate::visitor::Visitor;

/// The requests of a form, or the reason why its values make none.
pub(super) type Requests = Result<Vec<ApiRequest>, String>;

/// The values of a submitted form.
pub(super) struct Entries<'a> {
    /// The fields that the user has changed. An optional one that was cleared is null.
    pub(super) changed: &'a Value,
    /// All fields that have a value.
    pub(super) all: Value,
    pub(super) zone: &'a TimeZone,
    /// The fields as the user saw them. `all` has the current values of the unchanged ones, which may be newer.
    pub(super) shown: &'a FormData,
}

impl Entries<'_> {
    /// Returns the changed fields, with the empty string for a cleared one.
    pub(super) fn cleared_as_empty(&self) -> Value {
        let fields = self.changed.as_object().into_iter().flatten();
        fields
            .map(|(name, value)| (name, if value.is_null() { "".into() } else { value.clone() }))
            .collect()
    }
}

/// A form that the page's header links to.
pub(super) struct NewForm {
    pub(super) label: &'static str,
    pub(super) permission: Permission,
    fields: fn(&TimeZone) -> Vec<FormField>,
    requests: fn(&Entries<'_>) -> Requests,
    sequel: Sequel,
    /// Whether its request would replace an existing resource, which the form then refuses.
    would_replace: bool,
}

pub(super) const fn form(
    label: &'static str,
    permission: Permission,
    fields: fn(&TimeZone) -> Vec<FormField>,
    requests: fn(&Entries<'_>) -> Requests,
) -> NewForm {
    NewForm {
        label,
        permission,
        fields,
        requests,
        sequel: Sequel::List,
        would_replace: false,
    }
}

impl NewForm {
    pub(super) const fn followed_by(mut self, sequel: Sequel) -> Self {
        self.sequel = sequel;
        self
    }

    pub(super) const fn never_replacing(mut self) -> Self {
        self.would_replace = true;
        self
    }
}

/// A form that each row links to. The defaults of its fields are the current values.
pub(super) struct EditForm<T> {
    pub(super) label: &'static str,
    fields: fn(&T, &TimeZone) -> Vec<FormField>,
    requests: fn(&T, &Entries<'_>) -> Requests,
    /// A harmless change, whose check shows whether the user may edit the row. It is never sent.
    pub(super) sample: fn(&T) -> ApiRequest,
    /// Adapts the body of a request to what `cfy` needs for the same result.
    for_cfy: fn(&T, &mut Value),
}

pub(super) const fn edit<T>(
    label: &'static str,
    fields: fn(&T, &TimeZone) -> Vec<FormField>,
    requests: fn(&T, &Entries<'_>) -> Requests,
    sample: fn(&T) -> ApiRequest,
) -> EditForm<T> {
    EditForm {
        label,
        fields,
        requests,
        sample,
        for_cfy: |_, _| (),
    }
}

impl<T> EditForm<T> {
    pub(super) const fn adapted_for_cfy(mut self, for_cfy: fn(&T, &mut Value)) -> Self {
        self.for_cfy = for_cfy;
        self
    }
}

enum Subject<'a, T> {
    New(&'a NewForm),
    Row(&'a EditForm<T>, T),
}

pub(super) struct SideForm<'a, T: 'static> {
    kind: &'a ResourceType<T>,
    subject: Subject<'a, T>,
    declared: Vec<FormField>,
    pub(super) fields: Form,
    submitted: FormData,
}

impl<'a, T: DeserializeOwned + Send + Sync> SideForm<'a, T> {
    /// Returns the form with this label, if there is one. `row` identifies the resource that it edits.
    pub(super) async fn open(
        kind: &'a ResourceType<T>,
        visitor: &Visitor,
        label: &str,
        row: &str,
    ) -> Result<Option<Self>, ApiError> {
        let (declared, subject) = if let Some(form) = kind.forms.iter().find(|form| form.label == label) {
            ((form.fields)(&visitor.zone), Subject::New(form))
        } else if let Some(edit) = kind.edits.iter().find(|edit| edit.label == label) {
            let item = kind.find(visitor, row).await?;
            ((edit.fields)(&item, &visitor.zone), Subject::Row(edit, item))
        } else {
            return Ok(None);
        };
        let declarations = declared
            .iter()
            .map(|field| (field.name.to_owned(), field.declaration.clone()));
        let fields = match subject {
            Subject::New(_) => Form::for_inputs(declarations, &DataTypes::new()),
            Subject::Row(..) => Form::for_edit(declarations),
        };
        Ok(Some(Self {
            kind,
            subject,
            declared,
            fields,
            submitted: FormData(Vec::new()),
        }))
    }

    /// Reads a submission. Returns the changed fields if all are valid.
    pub(super) fn parse(&mut self, submitted: &FormData) -> Option<Value> {
        self.submitted = FormData(submitted.0.clone());
        self.fields.parse(submitted)
    }

    /// Returns the list to which the form leads back. An edit keeps the search and the page of its row.
    pub(super) fn list_url(&self, visitor: &Visitor) -> String {
        match self.subject {
            Subject::New(_) => visitor.page_url(self.kind.entry.path),
            Subject::Row(..) => self.kind.current_list_url(visitor, &[]),
        }
    }

    /// Prepares the form for its first display. A link can fill in the fields of a new resource.
    pub(super) async fn prefill(&mut self, visitor: &Visitor) -> Result<(), ApiError> {
        if let Subject::New(_) = self.subject {
            self.fields.prefill(&visitor.query);
        }
        self.fields.load_suggestions(visitor).await
    }

    pub(super) fn sequel(&self) -> Sequel {
        match self.subject {
            Subject::New(form) => form.sequel,
            Subject::Row(..) => Sequel::List,
        }
    }

    fn requests(&self, visitor: &Visitor, changed: &Value) -> Requests {
        let values = self.declared.iter().filter_map(|field| {
            let value = changed.get(field.name).or(field.declaration.default.as_ref())?;
            (!value.is_null()).then(|| (field.name, value.clone()))
        });
        let entries = Entries {
            changed,
            all: values.collect(),
            zone: &visitor.zone,
            shown: &self.submitted,
        };
        match &self.subject {
            Subject::New(form) => (form.requests)(&entries),
            Subject::Row(..) if changed.as_object().is_some_and(serde_json::Map::is_empty) => Ok(Vec::new()),
            Subject::Row(edit, item) => (edit.requests)(item, &entries),
        }
    }

    /// Sends the requests, and returns the last response.
    pub(super) async fn save(&self, visitor: &Visitor, changed: &Value) -> Result<Value, ApiError> {
        let requests = self.requests(visitor, changed);
        let requests = requests.map_err(|reason| ApiError::new(StatusCode::BAD_REQUEST, reason))?;
        if let (
            Subject::New(NewForm {
                would_replace: true, ..
            }),
            [(_, path, _)],
        ) = (&self.subject, &requests[..])
        {
            match visitor.api.get::<Value>(path, &[]).await {
                Err(error) if error.status == StatusCode::NOT_FOUND => {}
                Err(error) => return Err(error),
                Ok(_) => {
                    let message = format!(
                        "A {} with this name exists. Choose Edit to change it.",
                        self.kind.singular
                    );
                    return Err(ApiError::new(StatusCode::CONFLICT, message));
                }
            }
        }
        send_all(visitor, requests).await
    }

    fn render_commands(&self, visitor: &Visitor, changed: Option<&Value>) -> Markup {
        let mut shown = changed.cloned();
        for field in self
            .declared
            .iter()
            .filter(|field| field.declaration.type_name == PASSWORD)
        {
            if let Some(password) = shown.as_mut().and_then(|values| values.get_mut(field.name)) {
                *password = PASSWORD_PLACEHOLDER.into();
            }
        }
        let requests = shown
            .and_then(|values| self.requests(visitor, &values).ok())
            .unwrap_or_default();
        let mut for_cfy = requests.clone();
        if let Subject::Row(edit, item) = &self.subject {
            for_cfy.iter_mut().for_each(|(_, _, body)| (edit.for_cfy)(item, body));
        }
        render_differing_commands(visitor, &for_cfy, &requests)
    }

    /// `changed` has the values of the form if they are valid.
    pub(super) fn render(&self, visitor: &Visitor, changed: Option<&Value>, error: Option<&str>) -> Markup {
        let (label, row, button) = match &self.subject {
            Subject::New(form) => (form.label, None, form.label),
            Subject::Row(edit, item) => (edit.label, Some(item), "Save"),
        };
        html! { aside.area aria-labelledby="new" {
            div.title {
                h2 #new { (label) @if let Some(item) = row { ": " (self.kind.name_of(item)) } }
                a.plain.dim href=(self.list_url(visitor)) aria-label="Close form" { "Close" }
            }
            form.form method="post" data-derives="derive" {
                (alert(error))
                input type="hidden" name="new" value=(label);
                @if let Some(item) = row { input type="hidden" name="of" value=(self.kind.key_query(item)); }
                (self.fields.html())
                div.row { button.main data-result="Your change was saved." { (button) } }
                (self.render_commands(visitor, changed))
            }
        } }
    }
}
