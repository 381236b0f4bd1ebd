//! Rewrites the files below a directory whose policies have changed since the files were written.
//!
//! Files with shared ranges (pieces) wait for a second pass. By then their source files in the tree are
//! rewritten, so most of them can keep sharing.
//!
//! A job's cursor is the path to its current position: for each directory on the path, its id and the name
//! that was reached. The registry gets the cursor with every heartbeat, and a starting janitor continues from
//! there.
//!
//! This is why restriping does not use the parallel walker of `eggs-trees`. That walker has many directories
//! half done and all their subdirectories waiting, which no cursor of bounded size can describe.

mod deleted;
pub(crate) mod marked;
pub(crate) mod version;

use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::upkeep::{Change, Need};
use eggs_client::{Client, ClientError, Directory, Entry, ListOptions};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{InodeId, pb};
use pb::JanitorTaskKind::JanitorTaskRestripe as Restripe;
use prost::Message;

use self::version::{RestripeOutcome, follow_fit, rewrite};
use crate::claims::{POLICIES_FRESH, RecentClaims};
use crate::context::JanitorContext;
use crate::jobs;

const JOB_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of directory entries in one page.
const PAGE: u32 = 256;
/// Maximum size of a cursor. Deeper directories are omitted, and are searched again after a restart.
const CURSOR_BYTES_MAX: usize = 16 << 10;

/// A directory on the current path, and the last name in it that was done or is being done.
#[derive(Clone, PartialEq, Message)]
struct RestripePosition {
    #[prost(fixed64, tag = "1")]
    directory: u64,
    #[prost(bytes = "bytes", tag = "2")]
    after: Bytes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
enum RestripePass {
    /// The first pass, which rewrites the files that have no shared ranges.
    Plain = 0,
    /// The first pass, after it has encountered a file with shared ranges (pieces).
    MetPieces = 1,
    Pieces = 2,
}

#[derive(Clone, PartialEq, Message)]
struct RestripeCursor {
    #[prost(message, repeated, tag = "1")]
    way: Vec<RestripePosition>,
    #[prost(enumeration = "RestripePass", tag = "2")]
    pass: i32,
}

impl RestripeCursor {
    /// Builds a cursor from as much of the path as fits.
    fn of(way: &[RestripePosition], pass: RestripePass) -> RestripeCursor {
        let mut room = CURSOR_BYTES_MAX;
        let fits = |position: &&RestripePosition| {
            let bytes = position.encoded_len() + 4;
            let fits = bytes <= room;
            room = room.saturating_sub(bytes);
            fits
        };
        let mut told: Vec<RestripePosition> = way.iter().take_while(fits).cloned().collect();
        if told.len() < way.len()
            && let Some(last) = told.last_mut()
        {
            // The subdirectory with this name is not finished, so shorten the name to make the next run
            // resume just before it.
            last.after.truncate(last.after.len().saturating_sub(1));
        }
        RestripeCursor { way: told, pass: pass.into() }
    }
}

/// The directories on the current path, each with its policies. Each is resolved through its parent, because
/// resolving each from the root would be quadratic in the depth of the tree.
#[derive(Default)]
struct PathDirectoryCache {
    found: Vec<Directory>,
    /// The time at which all of the directories were first known.
    since: Option<Instant>,
}

impl PathDirectoryCache {
    /// Returns the deepest directory of the path.
    async fn last_of(
        &mut self,
        way: &[RestripePosition],
        client: &Client,
    ) -> Result<&Directory, ClientError> {
        if self.since.take_if(|since| since.elapsed() > POLICIES_FRESH).is_some() {
            self.found.clear();
        }
        let same =
            self.found.iter().zip(way).take_while(|(found, position)| found.inode().0 == position.directory);
        self.found.truncate(same.count());
        for position in &way[self.found.len()..] {
            let directory = InodeId(position.directory);
            let below = match self.found.last() {
                Some(above) => above.below(directory).await,
                None => client.directory_inode(directory).await,
            };
            self.found.push(match below {
                // The directory was moved after it was listed.
                Err(error) if gone(&error) => client.directory_inode(directory).await?,
                below => below?,
            });
        }
        self.since.get_or_insert_with(Instant::now);
        self.found.last().ok_or_else(|| ClientError::Invalid("the cursor's path has no directory".to_owned()))
    }
}

pub(crate) async fn run(context: &JanitorContext) {
    loop {
        context.until_it_works().await;
        let jobs = jobs::open(context, Restripe);
        context.board.retain(Restripe, |about| jobs.iter().any(|job| job.directory == about));
        if let Some(job) = jobs.first() {
            work(context, job).await;
        }
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
    }
}

/// Continues a job until it is done or cancelled, or cannot continue now.
async fn work(context: &JanitorContext, job: &pb::Job) {
    let mut progress = job.progress.clone().unwrap_or(pb::JobProgress { id: job.id, ..Default::default() });
    let cursor = RestripeCursor::decode(progress.cursor.clone()).unwrap_or_default();
    let mut pass = cursor.pass();
    let mut way = cursor.way;
    let top = || RestripePosition { directory: job.directory, after: Bytes::new() };
    if way.is_empty() {
        way.push(top());
    }
    let mut directories = PathDirectoryCache::default();
    let claims = RecentClaims::default();
    while !way.is_empty() {
        if !jobs::goes_on(context, job) {
            return;
        }
        if context.are_backups_overdue() {
            return jobs::report_progress(context, job, &progress, "waiting until backups succeed again");
        }
        match page(context, &claims, &mut directories, &mut progress, &mut way, &mut pass, job).await {
            Ok(()) => {}
            Err(error) if gone(&error) => drop(way.pop()),
            Err(error) => {
                tracing::debug!(%error, path = job.path, "restriping continues later");
                jobs::report_progress(context, job, &progress, &error.to_string());
                return;
            }
        }
        if way.is_empty() && pass == RestripePass::MetPieces {
            (way, pass) = (vec![top()], RestripePass::Pieces);
        }
        progress.cursor = RestripeCursor::of(&way, pass).encode_to_vec().into();
        jobs::report_progress(context, job, &progress, &format!("below {}", job.path));
    }
    progress.done = true;
    progress.cursor = Bytes::new();
    jobs::report_progress(context, job, &progress, "done");
    tracing::info!(
        path = job.path,
        files = progress.files_done,
        failed = progress.files_failed,
        bytes = progress.bytes_done,
        "restriped"
    );
}

fn gone(error: &ClientError) -> bool {
    use eggs_client::Refusal;
    matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotDirectory))
}

/// Reads the next page of the deepest directory on the path, rewrites the page's files, and enters its first
/// subdirectory.
async fn page(
    context: &JanitorContext,
    claims: &RecentClaims,
    directories: &mut PathDirectoryCache,
    progress: &mut pb::JobProgress,
    way: &mut Vec<RestripePosition>,
    pass: &mut RestripePass,
    job: &pb::Job,
) -> Result<(), ClientError> {
    let directory = directories.last_of(way, &context.client).await?;
    let after = way.last().map(|position| position.after.clone()).unwrap_or_default();
    let options = ListOptions { after, page: PAGE, ..ListOptions::default() };
    let Some(entries) = directory.list(options).next_page().await?.filter(|page| !page.is_empty()) else {
        if *pass == RestripePass::Pieces
            || deleted::let_follow(context, claims, directory, job).await?.is_continue()
        {
            way.pop();
        }
        return Ok(());
    };
    for entry in entries {
        if let Some(here) = way.last_mut() {
            here.after = entry.name.clone();
        }
        if entry.target.is_directory() {
            way.push(RestripePosition { directory: entry.target.0, after: Bytes::new() });
            return Ok(());
        }
        if entry.target.is_file() {
            match file(context, claims, directory, &entry, pass).await {
                Ok(RestripeOutcome::Spared(need)) => {
                    let name = entry.name_lossy();
                    tracing::info!(file = %entry.target, %name, need = need.name(), path = job.path, "file skipped: it keeps its current redundancy");
                    *spared(progress, need, context.map.get().level) += 1;
                }
                Ok(RestripeOutcome::Written(0)) => {}
                Ok(RestripeOutcome::Written(bytes)) => {
                    progress.files_done += 1;
                    progress.bytes_done += bytes;
                }
                Err(error) if gone(&error) => {}
                Err(error) => {
                    tracing::warn!(file = %entry.target, %error, path = job.path, "file not restriped");
                    progress.files_failed += 1;
                }
            }
        }
    }
    Ok(())
}

/// Returns the job's counter for the files that were not rewritten because of this `need`, such as a hard
/// link or a lock.
fn spared(progress: &mut pb::JobProgress, need: Need, level: u32) -> &mut u64 {
    match need {
        // Replicas running 0.3.0 would drop the other counters.
        _ if level < LEVEL_0_4_0 => &mut progress.files_failed,
        Need::HardLink => &mut progress.spared_for_links,
        Need::Borrower => &mut progress.spared_for_borrowers,
        Need::LockedSnapshot => &mut progress.spared_for_locked_snapshots,
        Need::ObjectLock => &mut progress.spared_for_object_locks,
        Need::Snapshot => &mut progress.spared_for_snapshots,
        Need::Name | Need::Retention | Need::OldName | Need::InUse => &mut progress.spared_for_other_names,
    }
}

/// Rewrites a file if it would be stored differently now.
async fn file(
    context: &JanitorContext,
    claims: &RecentClaims,
    directory: &Directory,
    entry: &Entry,
    pass: &mut RestripePass,
) -> Result<RestripeOutcome, ClientError> {
    let file = entry.target;
    let has_pieces = context.upkeep.attributes_of(file).await?.is_some_and(|file| file.own_size.is_some());
    let change = match (has_pieces, *pass == RestripePass::Pieces) {
        (false, false) => context.upkeep.change_of_spans(file, directory).await?,
        (true, true) => context.upkeep.change_of_pieces(file, directory).await?,
        (true, false) => {
            *pass = RestripePass::MetPieces;
            Change::Nothing
        }
        (false, true) => Change::Nothing,
    };
    match change {
        Change::Nothing if !has_pieces && *pass != RestripePass::Pieces => {
            follow_fit(context, claims, directory, entry).await.map(|()| RestripeOutcome::Written(0))
        }
        Change::Nothing => Ok(RestripeOutcome::Written(0)),
        Change::Layout | Change::LessParity => rewrite(context, claims, directory, file, Some(entry)).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlong_path_is_truncated_in_the_cursor() {
        let way: Vec<RestripePosition> =
            (0..5000).map(|directory| RestripePosition { directory, after: "name".into() }).collect();
        let cursor = RestripeCursor::of(&way, RestripePass::Plain);
        assert!(cursor.encoded_len() <= CURSOR_BYTES_MAX && cursor.way.len() > 500);
        let (last, before) = cursor.way.split_last().unwrap();
        assert_eq!(before, &way[..before.len()]);
        assert_eq!(last.after, "nam", "what is below 'name' is not done");
        assert_eq!(RestripeCursor::of(&way[..3], RestripePass::Plain).way, way[..3]);
    }

    #[test]
    fn cursor_encoding_is_stable() {
        let way = vec![
            RestripePosition { directory: 1, after: "a".into() },
            RestripePosition { directory: 2, after: Bytes::new() },
        ];
        let cursor = RestripeCursor::of(&way, RestripePass::Plain);
        let bytes = cursor.encode_to_vec();
        assert_eq!(bytes, b"\x0a\x0c\x09\x01\0\0\0\0\0\0\0\x12\x01a\x0a\x09\x09\x02\0\0\0\0\0\0\0");
        assert_eq!(RestripeCursor::decode(&bytes[..]).unwrap(), cursor);
        assert_eq!(RestripeCursor::of(&[], RestripePass::Pieces).encode_to_vec(), b"\x10\x02");
    }
}
