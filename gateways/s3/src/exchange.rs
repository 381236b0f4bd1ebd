//! Information that is collected while `s3s` processes a request, and is needed for the response.

use std::sync::OnceLock;

use crate::body::Outcome;
use crate::cors::CrossOriginPage;

#[derive(Debug, Default)]
pub struct RequestExchange {
    pub operation: OnceLock<&'static str>,
    /// The region for which the client should sign again.
    pub region: OnceLock<&'static str>,
    pub body: Outcome,
    pub page: Option<CrossOriginPage>,
}
