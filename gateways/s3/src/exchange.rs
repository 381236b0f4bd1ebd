//! Information that is collected while `s3s` processes a request, and is needed for the response.

use std::sync::{Arc, OnceLock};

use crate::body::Outcome;
use crate::callers::Caller;
use crate::cors::CrossOriginPage;

#[derive(Debug, Default)]
pub struct RequestExchange {
    pub operation: OnceLock<&'static str>,
    /// The region for which the client should sign again.
    pub region: OnceLock<&'static str>,
    /// The caller, if the sender has its secret key. Presigned URLs and forms are sent by other people.
    pub key_holder: OnceLock<Arc<Caller>>,
    pub body: Outcome,
    pub page: Option<CrossOriginPage>,
}
