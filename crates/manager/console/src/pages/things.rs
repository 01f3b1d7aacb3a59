//! Things that are listed, made and deleted: plugins, secrets, users and others. One way for all of them; what they differ in is in
//! tables.

mod access;
mod resources;
mod upkeep;

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_runtime::clock;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::{Value, json};

use super::actions::sure;
use super::commands::{Request, commands};
use super::inputs::Form;
use super::lists::List;
use crate::api::{Refused, encode, items, text};
use crate::frame::{Page, Tab};
use crate::live::{refusal, told};
use crate::marks::Mark;
use crate::rights::Rights;
use crate::sent::Sent;
use crate::visitor::Visitor;
use crate::words::{ago, count, lasting, sentence, time};

/// A kind of things. Its pages are called like its lists in the API.
pub(crate) struct Kind {
    pub(crate) path: &'static str,
    /// In the menu.
    pub(crate) title: &'static str,
    pub(crate) tab: Tab,
    /// Who may see them.
    pub(crate) may: &'static str,
    /// One of them. Several have an `s`.
    one: &'static str,
    /// The fields that name one.
    keys: &'static [&'static str],
    /// Besides what every list is asked for.
    query: &'static [(&'static str, &'static str)],
    columns: &'static [(&'static str, Cell)],
    /// What can be made.
    forms: &'static [New],
    /// What can be done to one.
    acts: &'static [Act],
    /// What they are for, where there are none.
    about: &'static str,
}

type Cell = fn(&Value, &Visitor) -> Markup;

/// Something that is filled in and sent.
struct New {
    words: &'static str,
    may: &'static str,
    /// Its fields, as blueprints declare inputs.
    fields: fn() -> Value,
    request: fn(&Value) -> Request,
    /// What of the answer is shown this once.
    tells: Option<&'static str>,
}

impl New {
    fn example(&self) -> Request {
        let fields = (self.fields)();
        (self.request)(&placeholders(
            fields.as_object().into_iter().flatten().map(|(name, _)| name.as_str()),
        ))
    }
}

/// Each field with its name in capitals.
fn placeholders<'n>(names: impl Iterator<Item = &'n str>) -> Value {
    names.map(|name| (name, name.to_uppercase())).collect()
}

/// Something that is done to one of them.
struct Act {
    words: &'static str,
    may: &'static str,
    /// What is lost by it; empty where nothing is.
    lost: &'static str,
    is_offered: fn(&Value) -> bool,
    method: Method,
    path: fn(&Value) -> String,
    body: fn() -> Value,
    tells: Option<&'static str>,
}

impl Act {
    fn request(&self, item: &Value) -> Request {
        (self.method.clone(), (self.path)(item), (self.body)())
    }

    const fn only(mut self, is_offered: fn(&Value) -> bool) -> Self {
        self.is_offered = is_offered;
        self
    }

    /// Deletes one, which others may need: `lost` says so.
    const fn delete(may: &'static str, lost: &'static str, path: fn(&Value) -> String) -> Self {
        Self {
            words: "Delete",
            may,
            lost,
            is_offered: |_| true,
            method: Method::DELETE,
            path,
            body: || json!({}),
            tells: None,
        }
    }
}

/// All kinds, in the order of the menus.
pub(crate) fn kinds() -> impl Iterator<Item = &'static Kind> {
    resources::KINDS.iter().chain(upkeep::KINDS).chain(access::KINDS)
}

fn kind(visitor: &Visitor) -> Result<&'static Kind, Refused> {
    let found = kinds().find(|kind| kind.path.trim_start_matches('/') == visitor.id);
    found.ok_or_else(|| Refused::new(StatusCode::NOT_FOUND, "There is no such page."))
}

/// What came of something that was sent.
#[derive(Default)]
struct Outcome<'d> {
    /// The form that was sent, to be mended.
    form: Option<(&'static New, Form<'d>)>,
    fault: Option<String>,
    /// Of which thing, and what is shown of it this once.
    told: Option<(String, String)>,
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let kind = kind(&visitor)?;
    let new = kind.forms.iter().find(|new| new.words == visitor.asked("new"));
    let fields = new.map(|new| (new.fields)()).unwrap_or_default();
    let mut outcome = Outcome::default();
    if let Some(new) = new {
        let mut form = Form::of_inputs(&fields);
        form.fill(&visitor.query);
        form.know(&visitor).await?;
        outcome.form = Some((new, form));
    }
    shown(&visitor, kind, &outcome).await
}

async fn shown(visitor: &Visitor, kind: &'static Kind, outcome: &Outcome<'_>) -> Result<Page, Refused> {
    let (list, rights) = tokio::join!(List::read(visitor, kind.path, kind.query), visitor.rights());
    let (list, rights) = (list?, rights?);
    let may_act = kind.acts.iter().any(|act| rights.may(act.may));
    let form = outcome.form.as_ref().filter(|(new, _)| rights.may(new.may));
    let plain = kind
        .acts
        .iter()
        .filter(|act| act.lost.is_empty() && rights.may(act.may));
    let examples: Vec<_> = plain
        .map(|act| act.request(&placeholders(kind.keys.iter().copied())))
        .collect();
    let main = html! {
        div.head {
            div { h1 { (sentence(&count(list.total(), kind.one))) } }
            div.row {
                @for new in kind.forms.iter().filter(|new| rights.may(new.may)) {
                    a.button href={(visitor.at(kind.path)) "?new=" (encode(new.words))} { (new.words) }
                }
            }
        }
        @if let Some(fault) = &outcome.fault { p.say.told role="alert" { (Mark::Ill.silent()) span { (fault) } } }
        @if let Some((name, value)) = &outcome.told {
            section.area.told role="status" {
                h2 { (name) }
                div.cmd { code.revealed { (value) } button.quiet type="button" data-copy { "Copy" } }
                p.dim.small { "It is hidden again in half a minute." }
            }
        }
        div.split[form.is_some()] {
            div {
                @if kind.path != "/audit" { (list.search(visitor, "Name")) }
                @if list.items().is_empty() {
                    (list.empty(visitor, &html! { h2 { "No " (kind.one) " yet" } p.dim { (kind.about) } }))
                } @else {
                    div.scroll tabindex="0" role="region" aria-label=(kind.title) { table {
                        thead { tr {
                            @for (name, _) in kind.columns { th { (name) } }
                            @if may_act { th { span.sr { "What can be done" } } }
                        } }
                        tbody { @for item in list.items() { tr {
                            @for (_, cell) in kind.columns { td { (cell(item, visitor)) } }
                            @if may_act { td { div.row.acts { (acts(visitor, kind, item, rights)) } } }
                        } } }
                    } }
                    (list.pages(visitor))
                    (commands(visitor, &examples))
                }
            }
            @if let Some((new, form)) = form {
                aside.area aria-labelledby="new" {
                    div.title { h2 #new { (new.words) } a.plain.dim href=(visitor.at(kind.path)) aria-label="Close the form" { "Close" } }
                    form.form method="post" {
                        (form.html())
                        div.row { button.main name="new" value=(new.words) { (new.words) } }
                        (commands(visitor, &[new.example()]))
                    }
                }
            }
        }
    };
    Ok(Page::new(kind.title, kind.tab, main))
}

fn acts(visitor: &Visitor, kind: &Kind, item: &Value, rights: &Rights) -> Markup {
    let name = text(item, kind.keys[0]);
    let of: Vec<(&str, &str)> = kind.keys.iter().map(|key| (*key, text(item, key))).collect();
    let of = &serde_urlencoded::to_string(of).unwrap_or_default();
    let offered = kind
        .acts
        .iter()
        .filter(|act| rights.may(act.may) && (act.is_offered)(item));
    html! {
        @for act in offered {
            @if act.lost.is_empty() {
                form method="post" { input type="hidden" name="of" value=(of); button.quiet name="action" value=(act.words) { (act.words) } }
            } @else {
                (sure(visitor, act.words, of, name, act.lost, act.request(item)))
            }
        }
    }
}

/// Makes something, or does something to one of them.
pub(super) async fn take(visitor: Arc<Visitor>, sent: Sent) -> Response {
    let kind = match kind(&visitor) {
        Ok(kind) => kind,
        Err(refused) => return refusal(&visitor, &refused).await,
    };
    let new = kind.forms.iter().find(|new| new.words == sent.get("new"));
    let fields = new.map(|new| (new.fields)()).unwrap_or_default();
    let mut outcome = Outcome::default();
    let mut status = StatusCode::OK;
    if let Some(new) = new {
        let mut form = Form::of_inputs(&fields);
        let refused = match form.take(&sent) {
            None => None,
            Some(values) => match ask(&visitor, (new.request)(&values), new.tells).await {
                Ok(None) => return Redirect::to(&visitor.at(kind.path)).into_response(),
                Ok(told) => {
                    outcome.told = told.map(|told| (new.words.to_owned(), told));
                    return answer(&visitor, status, kind, &outcome).await;
                }
                Err(refused) => Some(refused),
            },
        };
        (status, outcome.fault) = form.again(&visitor, refused).await;
        outcome.form = Some((new, form));
        return answer(&visitor, status, kind, &outcome).await;
    }
    match act(&visitor, kind, &sent).await {
        Ok(None) => return Redirect::to(&visitor.at(kind.path)).into_response(),
        Ok(told) => outcome.told = told,
        Err(refused) => {
            status = refused.status;
            outcome.fault = Some(refused.to_string());
        }
    }
    answer(&visitor, status, kind, &outcome).await
}

async fn answer(visitor: &Visitor, status: StatusCode, kind: &'static Kind, outcome: &Outcome<'_>) -> Response {
    match shown(visitor, kind, outcome).await {
        Ok(page) => told(visitor, status, page).await,
        Err(refused) => refusal(visitor, &refused).await,
    }
}

/// Answers what is told of the answer.
async fn ask(visitor: &Visitor, request: Request, tells: Option<&str>) -> Result<Option<String>, Refused> {
    let (method, path, body) = request;
    let answer = visitor.api.send(method, &path, &body).await?;
    Ok(tells.map(|field| match &answer[field] {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }))
}

/// Answers the name of the thing and what is told of it.
async fn act(visitor: &Visitor, kind: &Kind, sent: &Sent) -> Result<Option<(String, String)>, Refused> {
    let act = kind.acts.iter().find(|act| act.words == sent.get("action"));
    let act = act.ok_or_else(|| Refused::new(StatusCode::BAD_REQUEST, "There is nothing like this to be done."))?;
    let of: Vec<(String, String)> = serde_urlencoded::from_str(sent.get("of")).unwrap_or_default();
    let of = of.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let of: Vec<(&str, &str)> = of.filter(|(key, _)| kind.keys.contains(key)).collect();
    // The thing as it is now: where it is changed may depend on it.
    let found = visitor.api.get(kind.path, &[kind.query, &of].concat()).await?;
    let item = items(&found).first().filter(|_| of.len() == kind.keys.len());
    let item = item.ok_or_else(|| Refused::new(StatusCode::NOT_FOUND, "It is not there any more."))?;
    let told = ask(visitor, act.request(item), act.tells).await?;
    if told.as_deref() == Some("") {
        return Err(Refused::new(StatusCode::FORBIDDEN, "This is hidden from you."));
    }
    Ok(told.map(|told| (text(item, kind.keys[0]).to_owned(), told)))
}

/// When something was, or will be.
pub(super) fn when(value: &Value) -> Markup {
    let now = clock::now();
    html! {
        @if let Some(at) = time(value) {
            span.nowrap title={(at.strftime("%Y-%m-%d %H:%M:%S")) " UTC"} {
                @if at > now { "in " (lasting(now, at)) } @else { (ago(at, now)) }
            }
        }
    }
}

/// The address of one of them in the API.
fn at(kind: &str, item: &Value, key: &str) -> String {
    format!("/{kind}/{}", encode(text(item, key)))
}
