//! Unfinished uploads, which take space until they expire or are abandoned.

use std::time::Duration;

use eggs_client::Unfinished;
use eggs_proto::{InodeId, Time};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;

use crate::local::notes::{Note, ResumeState};
use crate::{About, ClusterPath, Error, Result, Trees};

/// Maximum number of shards queried concurrently.
const SHARDS_AT_ONCE: usize = 32;
/// Time limit for all replies. Shards that are up reply almost immediately.
const ANSWERS_MAX: Duration = Duration::from_secs(3);

/// A file that is being written, or whose writer was interrupted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnfinishedFile {
    /// The destination path that the writer announced.
    pub path: String,
    pub size: u64,
    /// When the cluster removes the file, unless a writer resumes it.
    pub deadline: Time,
}

impl Trees {
    /// Returns the unfinished files of all users, largest first. Shards that do not reply within three
    /// seconds are skipped.
    pub fn unfinished_files(&self) -> BoxFuture<'_, Vec<UnfinishedFile>> {
        Box::pin(async move {
            let asked = (0..=u8::MAX).map(|shard| self.client.eden_files(shard));
            let answers = futures_util::stream::iter(asked).buffer_unordered(SHARDS_AT_ONCE);
            let answers: Vec<_> = answers.take_until(tokio::time::sleep(ANSWERS_MAX)).collect().await;
            let mut files: Vec<UnfinishedFile> = (answers.into_iter().flatten().flatten())
                .filter(|file| !file.expired)
                .map(|file| UnfinishedFile {
                    path: file.note,
                    size: file.size,
                    deadline: Time(file.deadline),
                })
                .collect();
            files.sort_unstable_by_key(|file| std::cmp::Reverse(file.size));
            files
        })
    }

    /// Removes the data that an interrupted copy has sent to `path`, which frees its space within minutes. An
    /// existing file at `path` is kept.
    ///
    /// Returns false if this user has not started such a copy on this host. Fails while the copy is running.
    pub fn remove_unfinished<'a>(&'a self, path: &'a ClusterPath) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let client = &self.client;
            let above = path.parent();
            let name = path.name().unwrap_or_default();
            let directory = client.directory(&above).await.about(&above)?;
            let (note, file, cookie) = match Note::take_put(client.cluster_id(), directory.inode(), name) {
                Some((note, Some(ResumeState::Put { file, cookie, .. }))) => (note, InodeId(file), cookie),
                Some(_) => return Ok(false),
                None => return Err(Error::refused(path, "a copy to it is in progress")),
            };
            client.abandon(Unfinished { file, cookie }).await;
            let left = client.eden_files(file.shard().0).await.about(path)?;
            if left.iter().any(|left| left.file == file.0 && !left.expired) {
                return Err(Error::refused(path, "the cluster has not removed it yet; try again"));
            }
            note.remove();
            Ok(true)
        })
    }
}
