//! Starts the metadata stores that a trial restore (drill) has rebuilt, and checks them with fsck.

use std::time::Duration;

use eggs_client::{Client, ClientBuilder, ClientError, FsckReport};
use eggs_daemon::CancellationToken;
use eggs_embedded::MetadataOnly;
use eggs_proto::text::count;

use crate::error::{Error, Result};
use crate::folder::WorkFolder;
use crate::progress::{RestoreProgress, RestoreStage};
use crate::rebuild::HOST;

/// Timeout for requests to the rebuilt copy. It is long because the copy shares its machine with other
/// processes, and a failed request would fail the drill.
const REQUEST_MAX: Duration = Duration::from_secs(120);
/// Maximum time to wait for the transactions that were in progress when the backup was taken. Some of them
/// must wait for a lease to expire.
const TRANSACTIONS_MAX: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the rebuilt stores in `folder` and runs fsck on them. The stores are closed before this function
/// returns, even if `stop` was cancelled.
pub(super) async fn fsck(
    folder: &WorkFolder,
    progress: &RestoreProgress,
    stop: &CancellationToken,
) -> Result<FsckReport> {
    progress.begin(RestoreStage::Starting, 0);
    let mut copy = MetadataOnly::start(folder.path().to_owned(), HOST.to_owned())
        .await
        .map_err(|why| Error::Copy(why.into()))?;
    let checking = Box::pin(check(copy.client(), progress));
    let report = tokio::select! {
        report = checking => report,
        why = copy.failed() => Err(Error::Copy(why.into())),
        () = stop.cancelled() => Err(Error::Stopped),
    };
    copy.stop().await;
    report
}

/// Summarizes the findings of fsck in one line. Returns `None` if there are no findings.
pub(super) fn problem(report: &FsckReport) -> Option<String> {
    let first = report.findings.first()?;
    let findings = count(report.findings.len() as u64, "finding", "findings");
    Some(format!(
        "fsck reported {findings}, the first: {}: {}: {}",
        first.place, first.invariant, first.message
    ))
}

async fn check(copy: ClientBuilder, progress: &RestoreProgress) -> Result<FsckReport> {
    let client = copy.timeout(REQUEST_MAX).connect().await.map_err(copy_request_error)?;
    let finished = tokio::time::timeout(TRANSACTIONS_MAX, until_finished(&client)).await;
    finished
        .map_err(|_| Error::damaged("its pending transactions did not finish in time"))?
        .map_err(copy_request_error)?;
    progress.begin(RestoreStage::CheckingNames, 0);
    client.fsck(|checked| progress.set(checked.rows)).await.map_err(copy_request_error)
}

async fn until_finished(client: &Client) -> Result<(), ClientError> {
    while !client.transactions().await?.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Reports a failed request to the rebuilt copy as damage to the backup, so that it is not mistaken for an
/// error from the live cluster.
fn copy_request_error(error: ClientError) -> Error {
    Error::damaged(format_args!("fsck of its copy has failed: {error}"))
}
