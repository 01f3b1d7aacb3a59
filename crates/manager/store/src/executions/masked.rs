//! The type in which the store accepts the text that operations produce.

/// A value that has passed through its deployment's mask, and so contains no secret that has reached the deployment.
///
/// Events, errors and the progress of tasks can be stored only in this type. Properties are stored unchanged, because
/// operations read them again, and are masked for each reader.
#[derive(Debug, Clone, PartialEq)]
pub struct Masked<T>(T);

impl<T> Masked<T> {
    /// Declares a value masked. `clippy.toml` restricts the callers of this function.
    pub fn unchecked(value: T) -> Self {
        Self(value)
    }
}

impl<T> std::ops::Deref for Masked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> std::borrow::Borrow<T> for Masked<T> {
    fn borrow(&self) -> &T {
        &self.0
    }
}
