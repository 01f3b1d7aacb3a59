//! Responds with a single object, and reads only the fields that `_include` selects.

use conclave_services::{Result, Session};
use conclave_store::{JsonText, View};

use crate::reply::{GetOptions, Include, Model, Rendered};

/// Returns the selected fields as the database builds them. The caller must know that the manager computes none of
/// them.
pub(crate) async fn stored_fields<T: View + Model>(
    session: &Session,
    id: T::Id,
    include: &Include,
) -> Result<JsonText> {
    let id = id.to_string();
    let scope = session.scope();
    let fields = include.stored_fields::<T>();
    let read = session
        .store
        .resource_get_fields(T::RESOURCE, &scope, &id, fields.as_deref());
    Ok(read.await?)
}

/// Returns an object that the caller can see.
pub(crate) async fn get<T: View + Model>(session: &Session, id: T::Id, options: GetOptions) -> Result<Rendered<T>> {
    let include = Include::of::<T>(options._include.as_deref())?;
    let object = match include.fields() {
        Some(_) => stored_fields::<T>(session, id, &include).await?,
        None => JsonText::of(&session.get::<T>(id).await?)?,
    };
    Ok(Rendered::object(object, include))
}
