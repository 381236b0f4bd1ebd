//! Information that is collected while `s3s` processes a request, and is needed for the response.

use std::sync::OnceLock;

use crate::body::Outcome;
use crate::cors::Page;

#[derive(Debug, Default)]
pub struct Exchange {
    pub operation: OnceLock<&'static str>,
    /// The region for which the client should sign again.
    pub region: OnceLock<&'static str>,
    pub body: Outcome,
    pub page: Option<Page>,
}
