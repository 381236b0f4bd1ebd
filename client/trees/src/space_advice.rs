//! Explains what fills a cluster apart from its current files, and gives a command that frees enough space.
//! Findings and the errors of `eggsctl`, S3 and mounts all use this advice.

use std::cmp::Reverse;
use std::time::Duration;

use eggs_proto::policy::DEFAULT_SPAN_BYTES;
use eggs_proto::text::{count, size};
use eggs_proto::{Time, flags, pb};
use eggs_rules::hardware::{LayoutShortage, Storable};
use futures_util::future::BoxFuture;

use crate::error::unless_refused;
use crate::history_space::{AGES, HistorySums};
use crate::path::quoted;
use crate::times::duration_text;
use crate::{About, ClusterPath, Error, HistorySpace, MultipartUpload, Result, Thoroughness, Trees};

/// Something is worth mentioning if it uses at least one in this many parts of the space.
const MUCH_PARTS: u64 = 10;
/// The advised command frees one in this many parts of the space if it can, which is twice as much as it takes
/// to end the warning about nearly full disks.
const ENOUGH_PARTS: u64 = 5;
/// Maximum number of subdirectories that the advice names.
const NAMED_MAX: usize = 3;
/// The advice does not descend into directories with longer paths.
const PATH_BYTES_MAX: usize = 512;
/// An error goes without advice if finding it takes longer than this.
const ADVICE_TIME_MAX: Duration = Duration::from_secs(10);
/// A report keeps the janitor's advice if finding newer advice takes longer than this.
const RENEWAL_TIME_MAX: Duration = Duration::from_secs(3);
/// A multipart upload counts as abandoned if it has received no part for this long.
const ABANDONED_AFTER: Duration = Duration::from_hours(24);

/// Returns whether a cluster is full, or is close to being reported as nearly full.
pub fn is_space_short(map: &pb::ClusterMapReply) -> bool {
    Storable::of_root(map).is_some_and(|storable| match storable.layout {
        Ok(_) => storable.bytes < storable.capacity_bytes / ENOUGH_PARTS,
        Err(shortage) => matches!(shortage, LayoutShortage::Room(_)),
    })
}

/// Estimates how much data the whole cluster holds, without redundancy, including what this client may not read.
fn stored_bytes(map: &pb::ClusterMapReply) -> u64 {
    let disks = map.block_services.iter().filter(|disk| !flags::is_bucket(disk.flags));
    let used: u128 = disks.clone().map(|disk| u128::from(disk.used_bytes)).sum();
    let capacity: u128 = disks.map(|disk| u128::from(disk.capacity_bytes)).sum();
    let storable = Storable::of_root(map).map_or(0, |storable| storable.capacity_bytes);
    let stored = used.saturating_mul(storable.into()).checked_div(capacity).unwrap_or(0);
    u64::try_from(stored).unwrap_or(u64::MAX)
}

/// Returns advice on removing those of `uploads` that have been idle for a day. They must be below `top`.
pub fn upload_advice(top: &ClusterPath, uploads: &[MultipartUpload]) -> pb::SpaceAdvice {
    let age = format!(" --older-than {}", duration_text(ABANDONED_AFTER));
    advice_on_uploads(top, uploads, &age, "the uploads that have been idle for a day")
}

/// Like [`upload_advice`], but includes the recent uploads if they have most of the bytes.
fn urgent_upload_advice(top: &ClusterPath, uploads: &[MultipartUpload], now: Time) -> pb::SpaceAdvice {
    let abandoned = uploads.iter().filter(|upload| now.since(upload.changed_at) > ABANDONED_AFTER);
    if total_bytes(abandoned) > total_bytes(uploads.iter()) / 2 {
        return upload_advice(top, uploads);
    }
    advice_on_uploads(top, uploads, "", "them, even if they are still running")
}

fn advice_on_uploads(
    top: &ClusterPath,
    uploads: &[MultipartUpload],
    age: &str,
    which: &str,
) -> pb::SpaceAdvice {
    let number =
        count(uploads.len() as u64, "unfinished multipart upload uses", "unfinished multipart uploads use");
    let command = format!("eggsctl purge --uploads {}{age} --yes", quoted(top.as_bytes()));
    pb::SpaceAdvice {
        cause: format!("{number} {}", size(total_bytes(uploads.iter()))),
        advice: format!("remove {which}: `{command}`"),
        command,
    }
}

fn total_bytes<'a>(uploads: impl Iterator<Item = &'a MultipartUpload>) -> u64 {
    uploads.map(|upload| upload.bytes).fold(0, u64::saturating_add)
}

impl Trees {
    /// Returns [`Trees::space_advice`] as one sentence for an error message. Returns `None` if there is no
    /// advice, or if finding it fails or takes too long.
    pub fn full_cluster_advice<'a>(&'a self, top: &'a ClusterPath) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let advice = tokio::time::timeout(ADVICE_TIME_MAX, self.space_advice(top)).await.ok()?.ok()??;
            Some(format!("{}; an admin can {}", advice.cause, advice.advice))
        })
    }

    /// Replaces the janitor's advice in `map` with current advice if space is short. The janitor's advice can be
    /// half a minute old, and a small cluster may fill up in less time.
    pub fn renew_space_advice<'a>(&'a self, map: &'a mut pb::ClusterMapReply) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let root = ClusterPath::root();
            if is_space_short(map)
                && map.groups.iter().all(|group| group.alive)
                && let Some(janitor) = &mut map.janitor
                && let Ok(Ok(advice)) = tokio::time::timeout(RENEWAL_TIME_MAX, self.space_advice(&root)).await
            {
                janitor.limits.get_or_insert_default().space_advice = advice;
            }
        })
    }

    /// Returns advice on freeing space below `top`, or `None` if little of the cluster's space can be freed
    /// there. The advice names only directories that this client may read. It removes the oldest history of one
    /// directory, and no more than is needed.
    ///
    /// # Errors
    /// Fails if the history cannot be measured, for example because a shard is slow.
    pub fn space_advice<'a>(
        &'a self,
        top: &'a ClusterPath,
    ) -> BoxFuture<'a, Result<Option<pb::SpaceAdvice>>> {
        Box::pin(async move {
            let (directory, census) = self.estimated_usage(top).await?;
            let space =
                self.history_space(&census, directory.inode, directory.usage, Thoroughness::Quick).await?;
            if directory.usage.is_stored || directory.usage.past_files > 0 && space.directories.is_empty() {
                return Err(Error::refused(top, "the space of its history cannot be measured now"));
            }
            let history = space.directories.first().map(|top| top.sums).unwrap_or_default();
            let uploads = self.multipart_uploads(top, Thoroughness::Quick).await?;
            let upload_bytes = total_bytes(uploads.iter());
            let map = self.client.cluster_map().await.about(top)?;
            let free_bytes = Storable::of_root(&map).map_or(0, |storable| storable.bytes);
            let visible_bytes = directory.usage.bytes.saturating_add(history.bytes);
            let all_bytes = visible_bytes.max(stored_bytes(&map)).saturating_add(free_bytes);
            let enough = (all_bytes / ENOUGH_PARTS).max(2 * u64::from(DEFAULT_SPAN_BYTES));

            let purgeable = history.purgeable_bytes();
            let largest = purgeable.max(upload_bytes).max(history.protected_bytes);
            if largest <= all_bytes / MUCH_PARTS {
                return Ok(None);
            }
            if upload_bytes == largest {
                return Ok(Some(urgent_upload_advice(top, &uploads, self.client.now())));
            }
            let tree = HistoryTree { space, top };
            if purgeable >= enough.min(largest) {
                return self.purge_advice(&tree, enough).await.map(Some);
            }
            self.snapshot_advice(&tree).await.map(Some)
        })
    }

    async fn purge_advice(&self, tree: &HistoryTree<'_>, enough: u64) -> Result<pb::SpaceAdvice> {
        let all = tree.sums(0).purgeable_bytes();
        let wanted = enough.min(nearly_all(all));
        let position = tree.deepest_with(wanted, HistorySums::purgeable_bytes);
        let sums = tree.sums(position);
        let older = AGES.into_iter().zip(sums.older_bytes).find(|&(_, bytes)| bytes >= wanted);
        let age = older.map(|(age, _)| format!(" --older-than {}", duration_text(age))).unwrap_or_default();
        let freed = older.map_or(sums.purgeable_bytes(), |(_, bytes)| bytes);
        let about = if sums.is_estimated { "about " } else { "" };
        let is_deleted = tree.space.directories[position].is_deleted;
        let command = format!("{}{age} --yes", self.purge_command(&tree.path(position), is_deleted).await?);
        Ok(pb::SpaceAdvice {
            cause: format!(
                "history (deleted files and old versions) uses {}, {}",
                size(all),
                tree.largest(HistorySums::purgeable_bytes)
            ),
            advice: format!("remove {about}{} of that history permanently: `{command}`", size(freed)),
            command,
        })
    }

    async fn snapshot_advice(&self, tree: &HistoryTree<'_>) -> Result<pb::SpaceAdvice> {
        let protected = |sums: &HistorySums| sums.protected_bytes;
        let all = protected(tree.sums(0));
        let cause =
            format!("snapshots or object locks keep {} of history, {}", size(all), tree.largest(protected));
        let position = tree.deepest_with(nearly_all(all), protected);
        let largest = tree.path(position);
        let mut related = self.client.listed_snapshots().await.about(tree.top)?;
        related.retain(|listed| {
            let path = ClusterPath::parse(listed.snapshot.path.as_bytes());
            path.is_ok_and(|path| largest.is_within(&path) || path.is_within(&largest))
        });
        // Removing a snapshot is only known to free the space if nothing else keeps the same files.
        let only = match &related[..] {
            [only] if only.locked_until.is_none() && !tree.sums(position).has_locks => Some(&only.snapshot),
            _ => None,
        };
        let Some(snapshot) = only.filter(|snapshot| snapshot.path.len() <= PATH_BYTES_MAX) else {
            let command = "eggsctl snapshot ls".to_owned();
            let advice = format!(
                "remove the snapshots that are no longer needed or wait until the locks end, and then purge that history; `{command}` lists the snapshots"
            );
            return Ok(pb::SpaceAdvice { cause, advice, command });
        };
        let remove = format!("eggsctl snapshot rm -- {} {}", quoted(&snapshot.name), quoted(&snapshot.path));
        let purge = self.purge_command(&largest, tree.space.directories[position].is_deleted).await?;
        let command = format!("{remove} && {purge} --yes");
        let advice = format!("remove the snapshot and all history of {largest} permanently: `{command}`");
        Ok(pb::SpaceAdvice { cause, advice, command })
    }

    /// Returns the command that purges a directory. If the path is both a current directory and a deleted name,
    /// the command says which one is meant.
    async fn purge_command(&self, path: &ClusterPath, is_deleted: bool) -> Result<String> {
        let exists = unless_refused(self.client.resolve(path).await).about(path)?.is_some();
        let was_deleted = async { self.client.list_deaths(path, Time::ZERO).await?.next().await };
        let was_deleted = unless_refused(was_deleted.await).about(path)?.flatten().is_some();
        let only = match (exists && was_deleted, is_deleted) {
            (false, _) => "",
            (true, false) => " --only below",
            (true, true) => " --only name",
        };
        Ok(format!("eggsctl purge {}{only}", quoted(path.as_bytes())))
    }
}

fn nearly_all(bytes: u64) -> u64 {
    bytes - bytes / MUCH_PARTS
}

/// The measured history below the directory at `top`. Directories are identified by their positions.
struct HistoryTree<'a> {
    space: HistorySpace,
    top: &'a ClusterPath,
}

impl HistoryTree<'_> {
    fn sums(&self, position: usize) -> &HistorySums {
        &self.space.directories[position].sums
    }

    fn path(&self, position: usize) -> ClusterPath {
        let directory = &self.space.directories[position];
        if position == 0 { self.top.clone() } else { self.path(directory.parent).join(&directory.name) }
    }

    /// Returns the subdirectories that the advice may name, largest first. Below a deleted directory, a path may
    /// have several meanings.
    fn children(&self, parent: usize, bytes: fn(&HistorySums) -> u64) -> Vec<usize> {
        let directories = &self.space.directories;
        if directories[parent].is_deleted || self.path(parent).as_bytes().len() > PATH_BYTES_MAX {
            return Vec::new();
        }
        let is_child = |&child: &usize| {
            directories[child].parent == parent && directories[child].name != eggs_proto::names::UPLOADS
        };
        let mut children: Vec<usize> = (1..directories.len()).filter(is_child).collect();
        children.sort_by_key(|&child| Reverse(bytes(self.sums(child))));
        children
    }

    /// Descends into the largest subdirectory for as long as that has at least `wanted` bytes.
    fn deepest_with(&self, wanted: u64, bytes: fn(&HistorySums) -> u64) -> usize {
        let mut position = 0;
        while let Some(&largest) = self.children(position, bytes).first()
            && bytes(self.sums(largest)) >= wanted
        {
            position = largest;
        }
        position
    }

    /// Names the directories that have most of the bytes.
    fn largest(&self, bytes: fn(&HistorySums) -> u64) -> String {
        let all = bytes(self.sums(0));
        let parent = self.deepest_with(nearly_all(all), bytes);
        let mut named = self.children(parent, bytes);
        named.retain(|&child| bytes(self.sums(child)) >= all / MUCH_PARTS);
        named.truncate(NAMED_MAX);
        if named.iter().map(|&child| bytes(self.sums(child))).sum::<u64>() <= all / 2 {
            named.insert(0, parent);
        }
        let describe =
            |&position: &usize| format!("{} ({})", self.path(position), size(bytes(self.sums(position))));
        format!("most of it in {}", named.iter().map(describe).collect::<Vec<_>>().join(", "))
    }
}
