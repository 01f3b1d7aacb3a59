//! Responds with a single object, and reads only the fields that `_include` selects.

use conclave_services::{HasOperationOutput, Result, Session};
use conclave_store::{JsonText, PublicView, View};

use crate::reply::{GetOptions, Include, Model, Rendered};

/// Returns the selected fields as the database builds them. The caller must know that none of them is masked or
/// computed by the manager.
pub(crate) async fn stored_fields<T: View>(session: &Session, id: T::Id, include: &Include) -> Result<String> {
    let id = id.to_string();
    let scope = session.scope();
    let read = session
        .store
        .resource_get_fields(T::RESOURCE, &scope, &id, include.fields());
    let JsonText(object) = read.await?;
    include.select(object)
}

/// Returns an object that the caller can see.
pub(crate) async fn get<T: PublicView + Model>(
    session: &Session,
    id: T::Id,
    options: GetOptions,
) -> Result<Rendered<T>> {
    let include = Include::of::<T>(options._include.as_deref())?;
    let json = if include.fields().is_some() {
        stored_fields::<T>(session, id, &include).await?
    } else {
        include.render(&session.get::<T>(id).await?)?
    };
    Ok(Rendered::from_json(json))
}

/// Like [`get`], for an object that may contain secrets.
pub(crate) async fn get_masked<T: HasOperationOutput + Model>(
    session: &Session,
    id: T::Id,
    options: GetOptions,
) -> Result<Rendered<T>> {
    let include = Include::of::<T>(options._include.as_deref())?;
    let json = if include.omits(T::OUTPUT_FIELDS) {
        stored_fields::<T>(session, id, &include).await?
    } else {
        include.render(&session.get_masked::<T>(id).await?)?
    };
    Ok(Rendered::from_json(json))
}
