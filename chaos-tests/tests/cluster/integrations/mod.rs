//! Third-party services and tools, which only the extended suites install.

pub(crate) mod aws;
mod directories_and_vault;
mod openapi_fuzzing;
