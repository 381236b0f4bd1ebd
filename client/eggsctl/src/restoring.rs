//! Progress display and error conversion shared by `restore` and `backup verify`.

use std::time::{Duration, Instant};

use eggs_backup::{Counts, Error, Progress, Stage};
use eggs_proto::text::thousands;

use crate::failure::Failure;
use crate::output::size;
use crate::progress::Line;

/// Time after which progress is shown.
const SHOWN_AFTER: Duration = Duration::from_secs(1);
const REDRAWN_EVERY: Duration = Duration::from_millis(200);

/// Awaits `work`, and shows its progress on standard error if it takes a while.
pub async fn showing<T>(progress: &Progress, work: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let mut work = std::pin::pin!(work);
    let mut line = None;
    loop {
        match tokio::time::timeout(REDRAWN_EVERY, &mut work).await {
            Ok(done) => return done,
            Err(_) if began.elapsed() < SHOWN_AFTER => {}
            Err(_) => line.get_or_insert_with(Line::start).say(&words(progress.counts(), began.elapsed())),
        }
    }
}

fn words(Counts { stage, done, total }: Counts, elapsed: Duration) -> String {
    let seconds = format!("{} s", elapsed.as_secs());
    let bytes = format!("{} of {}", size(done), size(total));
    let (what, amount) = match stage {
        Stage::Searching => ("looking for backups", seconds),
        Stage::Holding => ("waiting until the janitor holds the backups", seconds),
        Stage::Reading => ("reading the backup", bytes),
        Stage::Replaying => ("replaying the backup", bytes),
        Stage::Starting => ("starting a copy of the metadata", seconds),
        Stage::CheckingNames => ("running fsck", format!("{} rows", thousands(done))),
        Stage::CheckingBlocks => {
            ("checking blocks", format!("{} of {} spans", thousands(done), thousands(total)))
        }
        Stage::TakingOver => ("taking over disks and buckets", format!("{done} of {total}")),
    };
    format!("{what}: {amount} so far")
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Client(error) => error.into(),
            Error::Io { path, error } => Failure::io(path.display(), &error),
            error => Failure::refused("", error),
        }
    }
}
