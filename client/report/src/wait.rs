//! Waits for the cluster to finish a change. Each wait condition is defined in the module of the change that
//! it belongs to.

use std::fmt;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use eggs_client::Client;
use eggs_proto::pb;
use eggs_shuckle_core::repairs::{bytes, count};

use crate::{Error, Result};

/// A single wait for the cluster to finish a change. The cluster continues its work if the wait is dropped or
/// times out.
pub struct Wait<'a> {
    pub(crate) client: &'a Client,
    timeout: Duration,
    on_progress: Box<dyn FnMut(&str) + Send + 'a>,
}

impl<'a> Wait<'a> {
    pub fn new(client: &'a Client, timeout: Duration) -> Wait<'a> {
        Wait { client, timeout, on_progress: Box::new(|_| ()) }
    }

    /// Calls `on_progress` a few times a second with a description of the remaining work.
    #[must_use]
    pub fn on_progress(self, on_progress: impl FnMut(&str) + Send + 'a) -> Wait<'a> {
        Wait { on_progress: Box::new(on_progress), ..self }
    }

    /// Calls `judge` with each new cluster map until it returns `Break`. `Continue` carries a description of
    /// the remaining work.
    pub(crate) async fn until<T>(
        mut self,
        mut judge: impl FnMut(&pb::ClusterMapReply) -> ControlFlow<T, String>,
    ) -> Result<T> {
        let after = self.timeout;
        let mut left = String::new();
        let done = self.client.wait_for(after, |map| match judge(map) {
            Break(done) => Some(done),
            Continue(words) => {
                left = words;
                if !left.is_empty() {
                    (self.on_progress)(&left);
                }
                None
            }
        });
        done.await?.ok_or(Error::TimedOut { after, left })
    }

    /// Waits until the janitor has finished a job, and returns its last state.
    pub async fn until_done(self, mut job: pb::Job) -> Result<pb::Job> {
        let judge = |map: &pb::ClusterMapReply| {
            // A job that is missing from the cluster map was cancelled, or is done and was dropped from a
            // long job list.
            let Some(now) = map.jobs.iter().find(|now| now.id == job.id) else { return Break(()) };
            job = now.clone();
            let progress = now.progress.clone().unwrap_or_default();
            let files = count(progress.files_done, "file", "files");
            let bytes = bytes(progress.bytes_done);
            if progress.done { Break(()) } else { Continue(format!("{}: {files}, {bytes}", now.path)) }
        };
        self.until(judge).await?;
        Ok(job)
    }
}

impl fmt::Debug for Wait<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wait").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
