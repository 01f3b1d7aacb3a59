//! Is this blueprint right? It is stored when it is; otherwise every fault is shown in its source.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Multipart;
use axum::extract::multipart::{Field, MultipartError};
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use futures::stream;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::api::{Refused, encode, text};
use crate::frame::{Page, Tab};
use crate::live::told;
use crate::marks::Mark;
use crate::visitor::Visitor;
use crate::words::{count, sentence};

/// No name is longer.
const NAME_BYTES_MAX: usize = 1024;
/// A folder is packed in memory.
const FOLDER_BYTES_MAX: usize = 64 << 20;
const MAIN: &str = "blueprint.yaml";
const ENDINGS: [&str; 5] = [".tar.gz", ".tgz", ".tar.bz2", ".tar", ".zip"];

/// What is filled in besides the archive.
#[derive(Default)]
struct Said {
    id: String,
    main: String,
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    Ok(shown(&visitor, &Said::default(), None))
}

fn shown(visitor: &Visitor, said: &Said, refused: Option<&Refused>) -> Page {
    let faults = refused.and_then(|refused| refused.answer["faults"].as_array());
    let faults = faults.map_or(&[][..], Vec::as_slice);
    let main = html! {
        p.crumb { a.plain href=(visitor.at("/blueprints")) { "Blueprints" } }
        div.head { div { h1 {
            @match (refused, faults.len()) {
                (None, _) => { "Upload a blueprint" },
                (Some(_), 0) => { "This can't be stored. " span.dim { "Nothing has been." } },
                (Some(_), number) => { (sentence(&count(number, "fault"))) " to mend. " span.dim { "Nothing is stored yet." } },
            }
        } } }
        div.split.near {
            div.stack {
                // Empty at first: so the form keeps its place in the page, and the file that was chosen.
                div role="alert" {
                    @if !faults.is_empty() { ol.stack { @for (at, fault) in faults.iter().enumerate() { (of_fault(at, fault, faults.len())) } } }
                    @else if let Some(refused) = refused { p.say { (Mark::Ill.silent()) span { (refused.message) } } }
                }
                (form(said))
            }
            aside.area.stack {
                section {
                    h2 { "What an archive holds" }
                    p { "A " code { (MAIN) } " and the files that it names, packed as zip or tar. They may lie in one folder." }
                }
                section {
                    h2 { "With the command line" }
                    p { code { "cfy blueprints upload " (MAIN) " -b NAME" } }
                }
            }
        }
    };
    Page::new("Upload a blueprint", Tab::Blueprints, main)
}

fn form(said: &Said) -> Markup {
    html! {
        form.form #upload method="post" enctype="multipart/form-data" {
            div.field {
                label for="id" { "Name " span.dim { "(that of the archive or folder when it is empty)" } }
                input #id name="id" value=(said.id) autocomplete="off";
            }
            div.field {
                label for="main" { "Main file" }
                input #main name="main" value=(if said.main.is_empty() { MAIN } else { &said.main }) autocomplete="off";
            }
            div.cols {
                div.field {
                    label for="archive" { "Archive" }
                    input.drop-here #archive name="archive" type="file" accept=(ENDINGS.join(",")) aria-describedby="archive-why";
                    small #archive-why { "Choose it, or drop it here." }
                }
                div.field {
                    label for="folder" { "Or a folder" }
                    input.drop-here #folder name="folder" type="file" webkitdirectory aria-describedby="folder-why";
                    small #folder-why { "The one with the main file in it." }
                }
            }
            div.row { button.main { "Check and upload" } }
        }
    }
}

/// A fault in its lines, with a way to the next one.
fn of_fault(at: usize, fault: &Value, all: usize) -> Markup {
    let line = fault["line"].as_u64().unwrap_or_default();
    let place = match (text(fault, "file"), line) {
        ("", _) => String::new(),
        (file, 0) => file.to_owned(),
        (file, line) => format!("{file}, line {line}"),
    };
    html! {
        li id={"fault" (at)} {
            div.fault {
                (Mark::Ill.says("fault"))
                div {
                    h3 { (text(fault, "message")) }
                    @if let Some(meant) = fault["suggestion"].as_str() { p { "Did you mean " code { (meant) } "?" } }
                    p.dim { (place) }
                }
                @if all > 1 { a.dim href={"#fault" ((at + 1) % all)} { "Next" } }
            }
            @if let Some(source) = fault["source"].as_array().filter(|source| !source.is_empty()) {
                ol.source tabindex="0" aria-label={"Source, " (place)} {
                    @for shown in source {
                        li.at[shown["line"] == fault["line"]] data-n=(shown["line"]) {
                            @if shown["line"] == fault["line"] { (marked(text(shown, "text"), fault["column"].as_u64())) }
                            @else { span { (text(shown, "text")) } }
                        }
                    }
                }
            }
        }
    }
}

/// A line with the word that begins at a column.
fn marked(line: &str, column: Option<u64>) -> Markup {
    let column = usize::try_from(column.unwrap_or_default()).unwrap_or_default();
    let start = line
        .char_indices()
        .nth(column.saturating_sub(1))
        .map_or(line.len(), |(at, _)| at);
    let (before, rest) = line.split_at(start);
    let end = match rest.chars().next().filter(|quote| "'\"".contains(*quote)) {
        Some(quote) => rest[1..].find(quote).map_or(rest.len(), |end| end + 2),
        None => rest.find([' ', ',', ']', '}', '#']).unwrap_or(rest.len()),
    };
    let (word, after) = rest.split_at(end);
    html! { span { (before) mark { (word) } (after) } }
}

/// Takes the fields in their order, and hands the archive on as it comes in.
pub(super) async fn take(visitor: Arc<Visitor>, mut form: Multipart) -> Response {
    let mut said = Said::default();
    let taken = receive(&visitor, &mut form, &mut said).await;
    match taken {
        Ok(id) => Redirect::to(&visitor.of("blueprints", &id)).into_response(),
        Err(refused) => told(&visitor, refused.status, shown(&visitor, &said, Some(&refused))).await,
    }
}

/// Answers the name of the blueprint that is stored then.
async fn receive(visitor: &Visitor, form: &mut Multipart, said: &mut Said) -> Result<String, Refused> {
    // Before anything is held for him.
    if !visitor.rights().await?.may("blueprint_upload") {
        return Err(Refused::new(
            StatusCode::FORBIDDEN,
            "You may not upload blueprints here.",
        ));
    }
    let (mut packed, mut folder) = (tar::Builder::new(Vec::new()), None);
    while let Some(field) = form.next_field().await.map_err(broken)? {
        let file = field.file_name().unwrap_or_default().to_owned();
        match field.name() {
            Some("id") => said.id = short(field).await?,
            Some("main") => said.main = short(field).await?,
            Some("archive") if !file.is_empty() => {
                let (id, path) = said.place(
                    ENDINGS
                        .iter()
                        .find_map(|ending| file.strip_suffix(ending))
                        .unwrap_or(&file),
                );
                return hand_on(visitor, &path, field).await.map(|_| id);
            }
            Some("folder") if !file.is_empty() && !file.contains("/.git/") => {
                let content = whole(
                    field,
                    packed.get_ref().len(),
                    FOLDER_BYTES_MAX,
                    "This folder is too large: pack it as an archive.",
                )
                .await?;
                pack(&mut packed, &file, &content)?;
                folder = file.split('/').next().map(str::to_owned);
            }
            _ => {}
        }
    }
    let (id, path) = said.place(
        &folder.ok_or_else(|| Refused::new(StatusCode::BAD_REQUEST, "Neither an archive nor a folder was chosen."))?,
    );
    visitor
        .api
        .upload(Method::PUT, &path, packed.into_inner().map_err(unfit)?.into())
        .await
        .map(|_| id)
}

/// Adds a file to an archive.
pub(super) fn pack(packed: &mut tar::Builder<Vec<u8>>, path: &str, content: &[u8]) -> Result<(), Refused> {
    let mut about = tar::Header::new_gnu();
    about.set_size(content.len() as u64);
    about.set_mode(0o644);
    packed.append_data(&mut about, path, content).map_err(unfit)
}

pub(super) fn unfit(error: std::io::Error) -> Refused {
    Refused::new(StatusCode::BAD_REQUEST, format!("The folder can't be packed: {error}"))
}

impl Said {
    /// The blueprint's name, and where it goes in the API.
    fn place(&self, file: &str) -> (String, String) {
        let id = Some(self.id.trim()).filter(|id| !id.is_empty()).unwrap_or(file);
        let main = if self.main.is_empty() { MAIN } else { &self.main };
        (
            id.to_owned(),
            format!("/blueprints/{}?application_file_name={}", encode(id), encode(main)),
        )
    }
}

fn broken(error: MultipartError) -> Refused {
    Refused::new(error.status(), error.body_text())
}

async fn short(field: Field<'_>) -> Result<String, Refused> {
    Ok(String::from_utf8_lossy(&whole(field, 0, NAME_BYTES_MAX, "This name is too long.").await?).into_owned())
}

/// A field that has no more than `most` bytes with those that are `held` already.
async fn whole(mut field: Field<'_>, held: usize, most: usize, otherwise: &str) -> Result<Vec<u8>, Refused> {
    let mut bytes = Vec::new();
    while held + bytes.len() <= most {
        let Some(part) = field.chunk().await.map_err(broken)? else {
            return Ok(bytes);
        };
        bytes.extend(part);
    }
    Err(Refused::new(StatusCode::BAD_REQUEST, otherwise))
}

async fn hand_on(visitor: &Visitor, path: &str, mut field: Field<'_>) -> Result<Value, Refused> {
    let (sender, receiver) = mpsc::channel::<Result<Bytes, MultipartError>>(1);
    let reading = async move {
        while let Some(part) = field.chunk().await.transpose() {
            let is_broken = part.is_err();
            // Browsers read no answer before they have sent everything: what is refused early is read to its end all the same.
            drop(sender.send(part).await);
            if is_broken {
                break;
            }
        }
    };
    let parts = stream::unfold(receiver, |mut receiver| async move {
        Some((receiver.recv().await?, receiver))
    });
    let (stored, ()) = tokio::join!(visitor.api.upload(Method::PUT, path, Body::from_stream(parts)), reading);
    stored
}

#[cfg(test)]
mod tests {
    use super::marked;

    #[test]
    fn the_word_at_fault_is_marked() {
        for (line, column, html) in [
            (
                "  a: {type: x, b: 1}",
                13,
                "<span>  a: {type: <mark>x</mark>, b: 1}</span>",
            ),
            ("ä: '<b> c'", 4, "<span>ä: <mark>'&lt;b&gt; c'</mark></span>"),
            ("", 1, "<span><mark></mark></span>"),
        ] {
            assert_eq!(marked(line, Some(column)).into_string(), html);
        }
    }
}
