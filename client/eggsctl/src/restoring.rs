//! Progress display and error conversion shared by `restore` and `backup verify`.

use std::time::{Duration, Instant};

use eggs_backup::{Error, RestoreCounts, RestoreProgress, RestoreStage};
use eggs_proto::text::thousands;

use crate::failure::CommandFailure;
use crate::output::size;
use crate::progress::ProgressLine;

/// Time after which progress is shown.
const SHOWN_AFTER: Duration = Duration::from_secs(1);
const REDRAWN_EVERY: Duration = Duration::from_millis(200);

/// Awaits `work`, and shows its progress on standard error if it takes a while.
pub async fn with_progress<T>(progress: &RestoreProgress, work: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let mut work = std::pin::pin!(work);
    let mut line = None;
    loop {
        match tokio::time::timeout(REDRAWN_EVERY, &mut work).await {
            Ok(done) => return done,
            Err(_) if began.elapsed() < SHOWN_AFTER => {}
            Err(_) => {
                line.get_or_insert_with(ProgressLine::start).say(&words(progress.counts(), began.elapsed()));
            }
        }
    }
}

fn words(RestoreCounts { stage, done, total }: RestoreCounts, elapsed: Duration) -> String {
    let seconds = format!("{} s", elapsed.as_secs());
    let bytes = format!("{} of {}", size(done), size(total));
    let (what, amount) = match stage {
        RestoreStage::Searching => ("looking for backups", seconds),
        RestoreStage::Holding => ("waiting for the janitor to place a hold on the backups", seconds),
        RestoreStage::Reading => ("reading the backup", bytes),
        RestoreStage::Replaying => ("replaying the backup", bytes),
        RestoreStage::Starting => ("starting a copy of the metadata", seconds),
        RestoreStage::CheckingNames => ("running fsck", format!("{} rows", thousands(done))),
        RestoreStage::CheckingBlocks => {
            ("checking blocks", format!("{} of {} spans", thousands(done), thousands(total)))
        }
        RestoreStage::TakingOver => ("taking over disks and buckets", format!("{done} of {total}")),
    };
    format!("{what}: {amount} so far")
}

impl From<Error> for CommandFailure {
    fn from(error: Error) -> CommandFailure {
        match error {
            Error::Client(error) => error.into(),
            Error::Io { path, error } => CommandFailure::io(path.display(), &error),
            error => CommandFailure::refused("", error),
        }
    }
}
