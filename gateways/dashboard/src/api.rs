//! The routes under `/api/v1`, one module for each part of the page. `openapi.yaml` describes them.

mod actions;
mod answer;
mod browsers;
mod changes;
mod content;
mod diff;
mod history;
mod listing;
mod past;
mod policies;
mod rights;
mod rollback;
mod search;
mod session;
mod shares;
mod space;
mod surveys;
mod trash;
mod users;
pub(crate) mod zip;

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, FromRequest, FromRequestParts, Query, Request};
use axum::http::header;
use axum::http::request::Parts;
use axum::middleware::from_fn_with_state;
use axum::routing::get;
use axum::{Json, Router};
use eggs_proto::InodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use self::content::send_file;
use crate::DashboardState;
use crate::caller::{RequestSender, guard};
use crate::error::{ApiErrorCode, Error, Result};

const DESCRIPTION: &str = include_str!("../openapi.yaml");
/// Maximum size of a JSON request body. It is large enough for many moves.
const BODY_BYTES_MAX: usize = 64 << 10;

type Routes = Router<Arc<DashboardState>>;

/// Resources shared by the requests of all callers.
#[derive(Debug, Default)]
pub(crate) struct Resources {
    answer: answer::Recent,
    archives: zip::Archives,
    surveys: surveys::Surveys,
    transfers: content::TransferBudgets,
    trees: changes::TreeOperationLimiter,
}

impl Resources {
    /// Returns the budget that limits how much all downloads read from the cluster at a time.
    pub fn downloads(&self) -> eggs_transfer::HttpTransferBudget {
        self.transfers.downloads.clone()
    }
}

pub(crate) fn router(state: &Arc<DashboardState>) -> Router {
    let description = async |_: RequestSender| ([(header::CONTENT_TYPE, "application/yaml")], DESCRIPTION);
    Router::new()
        .route("/openapi.yaml", get(description))
        .merge(session::routes())
        .merge(browsers::routes())
        .merge(answer::routes())
        .merge(listing::routes())
        .merge(past::routes())
        .merge(content::routes())
        .merge(zip::routes())
        .merge(search::routes())
        .merge(trash::routes())
        .merge(policies::routes())
        .merge(changes::routes())
        .merge(rollback::routes())
        .merge(diff::routes())
        .merge(space::routes())
        .merge(actions::routes())
        .merge(users::routes())
        .merge(rights::routes())
        .merge(shares::routes())
        .merge(history::routes())
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .route_layer(from_fn_with_state(Arc::clone(state), guard))
        .with_state(Arc::clone(state))
}

/// Extractor for a request's query. Unlike axum's, it reports errors as JSON.
struct Params<T>(T);

/// Extractor for a request's JSON body. Unlike axum's, it reports errors as JSON.
struct JsonBody<T>(T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Params<T> {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Params<T>> {
        let Query(params) =
            Query::try_from_uri(&parts.uri).map_err(|why| ApiErrorCode::Invalid.with(why.body_text()))?;
        Ok(Params(params))
    }
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Error;

    async fn from_request(request: Request, state: &S) -> Result<JsonBody<T>> {
        let Json(input) = Json::from_request(request, state)
            .await
            .map_err(|why| ApiErrorCode::Invalid.with(why.body_text()))?;
        Ok(JsonBody(input))
    }
}

/// The response to a change that has nothing to report.
#[derive(Serialize)]
struct DoneResponse {
    done: bool,
}

const DONE: Json<DoneResponse> = Json(DoneResponse { done: true });

fn kind_of(inode: InodeId) -> &'static str {
    match inode {
        _ if inode.is_directory() => "directory",
        _ if inode.special_file().is_some() => "special",
        _ if inode.is_file() || inode.is_link() => "file",
        _ => "symlink",
    }
}
