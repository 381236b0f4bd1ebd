//! Limits the requests that read large parts of the namespace: space usage, timelines and comparisons. These
//! run in the registry's process.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::DashboardState;
use crate::error::{ApiErrorCode, Error, Result};

/// Maximum number of concurrent requests that read large parts of the namespace. Each may have tens of
/// thousands of entries in memory.
const RUNNING_MAX: usize = 4;
/// Maximum wait for a permit. It is shorter than the page's request timeout.
const WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Surveys(Arc<Semaphore>);

/// A permit to read a large part of the namespace. In a handler's arguments, put it after the `Caller`, so
/// that a refused sender does not acquire a permit.
#[derive(Debug)]
pub(super) struct SurveyPermit {
    _permit: OwnedSemaphorePermit,
}

impl Default for Surveys {
    fn default() -> Surveys {
        Surveys(Arc::new(Semaphore::new(RUNNING_MAX)))
    }
}

impl Surveys {
    async fn begin(&self, wait_max: Duration) -> Result<SurveyPermit> {
        match timeout(wait_max, Arc::clone(&self.0).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(SurveyPermit { _permit: permit }),
            _ => {
                Err(ApiErrorCode::Busy
                    .with("too many concurrent requests for totals, timelines or comparisons"))
            }
        }
    }
}

impl FromRequestParts<Arc<DashboardState>> for SurveyPermit {
    type Rejection = Error;

    async fn from_request_parts(_: &mut Parts, state: &Arc<DashboardState>) -> Result<SurveyPermit> {
        state.api.surveys.begin(WAIT_MAX).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_over_the_limit_is_busy_until_another_ends() {
        let surveys = Surveys::default();
        let mut running = Vec::new();
        for _ in 0..RUNNING_MAX {
            running.push(surveys.begin(WAIT_MAX).await.unwrap());
        }
        assert_eq!(surveys.begin(Duration::ZERO).await.unwrap_err().code, ApiErrorCode::Busy);
        running.pop();
        surveys.begin(WAIT_MAX).await.unwrap();
    }
}
