//! What is found out about a request while `s3s` has it, and is needed for its answer.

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
