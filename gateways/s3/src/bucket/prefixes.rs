//! Finds the directories that are not common prefixes because there is no key below them. A mount may have
//! emptied them, or they may contain only special files. A symbolic link counts as a key, without being
//! followed.
//!
//! For most directories the stored totals settle the question, with one request to each of their shards. Only
//! directories without files are searched.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_client::{InodeId, ListOptions};
use eggs_proto::settings::Setting;
use eggs_s3_core::key;
use eggs_s3_core::lifecycle::has_only_rules;
use eggs_s3_core::list::Shown;
use futures_util::{StreamExt as _, stream};
use s3s::S3Result;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{Bucket, shown};
use crate::error::InS3 as _;

/// Time limit for finding out which directories have no keys. After it, a listing shows the remaining
/// directories as common prefixes, because a listing must not fail on account of a shard that stores none of
/// its names.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const SEARCHES_IN_FLIGHT: usize = 32;
/// Maximum number of entries searched for a key below a directory. If the search is still undecided then, the
/// directory is listed as a common prefix.
const ENTRIES_MAX: usize = 4096;
const PAGE_ENTRIES: u32 = 64;

impl Bucket {
    /// Returns the given directories that are known to have neither a key nor a setting in their trees.
    /// Snapshots have no totals, so they show all directories.
    pub(super) async fn without_keys(
        &self,
        directories: Vec<InodeId>,
        deadline: Instant,
    ) -> BTreeSet<InodeId> {
        if directories.is_empty() || !self.at.is_unset() || Instant::now() >= deadline {
            return BTreeSet::new();
        }
        let Ok(Ok(doubtful)) =
            timeout_at(deadline, self.caller.client.counted_without_files(directories)).await
        else {
            return BTreeSet::new();
        };
        let searches = doubtful
            .into_iter()
            .map(|directory| async move {
                matches!(self.is_prefix(directory).await, Ok(false)).then_some(directory)
            })
            .collect::<Vec<_>>();
        let searched = stream::iter(searches).buffer_unordered(SEARCHES_IN_FLIGHT);
        let found: Vec<_> = searched.take_until(sleep_until(deadline)).collect().await;
        found.into_iter().flatten().collect()
    }

    async fn is_prefix(&self, top: InodeId) -> S3Result<bool> {
        let client = &self.caller.client;
        let mut waiting = vec![top];
        let mut searched = Vec::new();
        let mut entries = 0;
        while let Some(directory) = waiting.pop() {
            let entries_before = entries;
            let mut listing =
                client.list_inode(directory, ListOptions { page: PAGE_ENTRIES, ..Default::default() });
            while let Some(entry) = listing.next().await.s3()? {
                entries += 1;
                let has_key = key::of_name(&entry.name, entry.target.is_file()).is_some();
                if entries > ENTRIES_MAX || (has_key && (entry.target.is_file() || entry.target.is_symlink()))
                {
                    return Ok(true);
                }
                if has_key && entry.target.is_directory() {
                    waiting.push(entry.target);
                }
            }
            let metadata = client.stat_inode(directory).await.s3()?;
            // Ignore policies that come from lifecycle rules. A rule creates the directory of its prefix, but
            // S3 lists no prefix for a rule.
            let of_rules =
                metadata.policies.as_ref().is_some_and(has_only_rules).then_some(Setting::Policies);
            match shown(metadata) {
                Shown::Always(_) => return Ok(true),
                Shown::WhileEmpty(_) if entries == entries_before => return Ok(true),
                _ => searched.push((directory, of_rules)),
            }
        }
        for (directory, of_rules) in searched {
            if self.may_have_settings_but(directory, of_rules).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
