//! Runs the stores that a drill has rebuilt, and checks them with fsck.

use std::time::Duration;

use eggs_client::{Client, ClientBuilder, ClientError, FsckReport};
use eggs_daemon::CancellationToken;
use eggs_embedded::MetadataOnly;
use eggs_proto::text::count;

use crate::error::{Error, Result};
use crate::folder::WorkFolder;
use crate::progress::{Progress, Stage};
use crate::rebuild::HOST;

/// The copy shares its machine with everything else, and a request that fails would fail the drill.
const REQUEST_MAX: Duration = Duration::from_secs(120);
/// The time for the transactions that were under way at the cut. Some wait for the end of a lease.
const TRANSACTIONS_MAX: Duration = Duration::from_secs(600);
const LOOK_PAUSE: Duration = Duration::from_millis(20);

/// The stores are closed again when this returns, also after `stop`.
pub(super) async fn fsck(
    folder: &WorkFolder,
    progress: &Progress,
    stop: &CancellationToken,
) -> Result<FsckReport> {
    progress.begin(Stage::Starting, 0);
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

/// The findings in one line, if there are any.
pub(super) fn problem(report: &FsckReport) -> Option<String> {
    let first = report.findings.first()?;
    let findings = count(report.findings.len() as u64, "finding", "findings");
    Some(format!("fsck has {findings}, the first: {}: {}: {}", first.place, first.invariant, first.message))
}

async fn check(copy: ClientBuilder, progress: &Progress) -> Result<FsckReport> {
    let client = copy.timeout(REQUEST_MAX).connect().await.map_err(unanswered)?;
    let finished = tokio::time::timeout(TRANSACTIONS_MAX, until_finished(&client)).await;
    finished.map_err(|_| Error::damaged("its transactions do not finish"))?.map_err(unanswered)?;
    progress.begin(Stage::CheckingNames, 0);
    client.fsck(|checked| progress.set(checked.rows)).await.map_err(unanswered)
}

async fn until_finished(client: &Client) -> Result<(), ClientError> {
    while !client.transactions().await?.is_empty() {
        tokio::time::sleep(LOOK_PAUSE).await;
    }
    Ok(())
}

/// An error of the copy must not pass for one of the living cluster.
fn unanswered(error: ClientError) -> Error {
    Error::damaged(format_args!("fsck of its copy has failed: {error}"))
}
