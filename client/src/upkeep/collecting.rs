//! The garbage collector's requests to the shards: which directories are due for a scan, the facts that
//! decide whether their deleted entries may be removed, and the removal itself. Most of these requests
//! require the cluster secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use eggs_client_core::needs::older::OlderSearch;
use eggs_client_core::retention::Longest;
use eggs_proto::limits::PAGE_ENTRIES_MAX;
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, ShardId, Time, pb};
use eggs_wire_core::ask::Link as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};

use crate::Client;
use crate::connection::link_count::mark;
use crate::error::{ClientError, Result, if_found};
use crate::names::changed::{ChangedNamesCollector, SomeNames};
use crate::upkeep::{Keepers, Upkeep};

/// Maximum number of concurrent requests for the current and former parents of directories. The directories
/// of snapshots may be spread over all shards.
const PLACES_IN_FLIGHT: usize = 16;

impl Upkeep {
    /// Asks the janitor to garbage collect in and below a directory now, instead of at its next regular pass.
    /// Returns the job.
    pub async fn put_collection(&self, directory: InodeId, path: &str) -> Result<pb::Job> {
        let kind = pb::JanitorTaskKind::JanitorTaskCollect.into();
        let path = path.to_owned();
        let job = pb::PutJob { id: 0, cancel: false, kind, directory: directory.0, path };
        self.client.shared.ask_registry(job).await
    }

    /// Reads all snapshots, in order to determine which deleted entries the snapshots and the retention
    /// policies still need.
    pub async fn keepers(&self) -> Result<Keepers> {
        Ok(Keepers::new(self.pins().await?))
    }

    /// Returns all pins (snapshots), sorted by directory and name, and the instant at which they were read.
    pub async fn pins(&self) -> Result<pb::ListPinsReply> {
        self.client.pins().await
    }

    /// Creates a pin (snapshot), like [`Client::create_snapshot`].
    pub async fn put_pin(&self, pin: pb::Pin) -> Result<pb::Pin> {
        self.client.put_pin(pb::PutPin { pin: Some(pin), is_of_now: false }).await
    }

    /// Creates a snapshot (pin) whose instant stands for "now". A later instant is used if a purge has
    /// overtaken the request.
    pub async fn put_pin_of_now(&self, pin: pb::Pin) -> Result<pb::Pin> {
        self.client.put_pin(pb::PutPin { pin: Some(pin), is_of_now: true }).await
    }

    /// Returns the current and former parents of directories, and their own retention policies. Purged
    /// directories are left out.
    pub fn places<'a>(
        &'a self,
        directories: &'a [InodeId],
    ) -> BoxFuture<'a, Result<Vec<pb::DirectoryPlaces>>> {
        Box::pin(async move {
            let mut shards = BTreeMap::<ShardId, Vec<u64>>::new();
            for directory in directories {
                shards.entry(directory.shard()).or_default().push(directory.0);
            }
            let mut asked = Vec::new();
            for (&shard, directories) in &shards {
                for page in directories.chunks(PAGE_ENTRIES_MAX as usize) {
                    let op = pb::GetPlaces { directories: page.to_vec() };
                    asked.push(self.client.shared.ask_shard(shard, op));
                }
            }
            let mut replies = stream::iter(asked).buffered(PLACES_IN_FLIGHT);
            let mut places = Vec::new();
            while let Some(reply) = replies.next().await {
                places.extend(reply?.directories);
            }
            Ok(places)
        })
    }

    /// Lists the next directories of a shard that have their own retention policy or, if `with_dead` is set,
    /// that have deleted entries. To continue, pass [`pb::ListPoliciesReply::looked_at`] as `after`, until it
    /// is 0.
    pub async fn directories_of_shard(
        &self,
        shard: ShardId,
        after: InodeId,
        with_dead: bool,
    ) -> Result<pb::ListPoliciesReply> {
        let op = pb::ListPolicies { after_directory: after.0, with_dead };
        match self.client.shared.ask_shard(shard, op).await? {
            reply if reply.looked_at == 0 || reply.looked_at > after.0 => Ok(reply),
            _ => Err(ClientError::other_reply("directories")),
        }
    }

    /// Returns the longest retention of any policy in the cluster at the time `now`. This queries all shards.
    pub fn longest_kept(&self, now: Time) -> BoxFuture<'_, Result<Longest>> {
        Box::pin(async move {
            let of_shard = |shard| async move {
                let mut longest = Longest::default();
                let mut after = InodeId::NULL;
                loop {
                    let page = self.directories_of_shard(shard, after, false).await?;
                    (longest, after) =
                        (longest.and(Longest::of(&page.directories, now)), InodeId(page.looked_at));
                    if after.is_null() {
                        return Ok::<_, ClientError>(longest);
                    }
                }
            };
            // Read the root separately, because a root without a policy is not listed, and retains all
            // history.
            let mut longest = Longest::of(&self.places(&[InodeId::ROOT]).await?, now);
            let mut shards = stream::iter(ShardId::all()).map(of_shard).buffer_unordered(PLACES_IN_FLIGHT);
            while let Some(found) = shards.next().await {
                longest = longest.and(found?);
            }
            Ok(longest)
        })
    }

    /// Notifies the shards of the hard links among a directory's deleted entries that these names were
    /// deleted. The client that deleted them may have exited before doing so.
    pub async fn mark_dead_links(&self, directory: InodeId, entries: &[pb::Entry]) {
        let marks = entries
            .iter()
            .filter(|entry| entry.owned)
            .map(|entry| mark(entry.target, false, entry.died_at))
            .collect();
        self.client.shared.mark_links(directory.shard(), marks).await;
    }

    /// Returns one shard for each host that leads shards.
    pub fn shard_hosts(&self) -> Vec<ShardId> {
        self.hosts_of(|_| true)
    }

    /// Returns one shard for each host that leads any shard accepted by `is_wanted`. Only accepted shards are
    /// returned.
    pub fn hosts_of(&self, is_wanted: impl Fn(ShardId) -> bool) -> Vec<ShardId> {
        // Refresh the cluster map if it is stale.
        self.client.shared.map();
        let mut hosts = BTreeMap::<Arc<str>, ShardId>::new();
        self.client.shared.asker.leaders(|leaders| {
            for shard in ShardId::all().filter(|&shard| is_wanted(shard)) {
                if let Some(leader) = leaders.leader(shard.into()) {
                    hosts.entry(Arc::clone(leader)).or_insert(shard);
                }
            }
        });
        hosts.into_values().collect()
    }

    /// Lists the directories that are due for collection, on all shards that have the same leader as the
    /// shard `host`.
    pub async fn due_directories(&self, host: ShardId, op: pb::ListDue) -> Result<pb::ListDueReply> {
        self.client.shared.ask_shard(host, op).await
    }

    /// Lists all deleted entries of a directory, page by page. Inodes of the directory's own shard come with
    /// their attributes.
    pub fn dead_entries(&self, directory: InodeId) -> DeadEntries {
        DeadEntries {
            client: self.client.clone(),
            directory,
            after: Bytes::new(),
            after_died_at: 0,
            until: Time::ZERO,
            ended: false,
            only: None,
            is_indexed: false,
        }
    }

    /// Like [`Upkeep::dead_entries`], but only for names that had an entry deleted during one of the time
    /// `windows`. A window excludes its first instant. Also returns the first deletion time after each
    /// window. Returns `None` if the directory's index does not reach back far enough, or if too many names
    /// were deleted.
    #[doc(hidden)]
    pub async fn dead_entries_of_windows(
        &self,
        directory: InodeId,
        windows: &[(Time, Time)],
    ) -> Result<Option<(DeadEntries, Vec<Option<Time>>)>> {
        let mut gathered = ChangedNamesCollector::default();
        let mut next_deaths = Vec::new();
        for (since, until) in windows {
            // A `died_until` of 0 would also request newly created names.
            let wanted =
                pb::ChangesWanted { since: since.0, died_until: until.0.max(1), cursor: Bytes::new() };
            if !gathered.ask(&self.client, directory, wanted).await? {
                return Ok(None);
            }
            next_deaths.push(Some(gathered.next_death).filter(|death| !death.is_unset()));
        }
        let only = Some(SomeNames::new(gathered.names));
        Ok(Some((DeadEntries { only, ..self.dead_entries(directory) }, next_deaths)))
    }

    /// Returns the names in a directory that had an entry deleted after `since` and no later than `until`, or
    /// `None` if the directory has no index or the index cannot answer.
    #[doc(hidden)]
    pub async fn names_deleted(
        &self,
        directory: InodeId,
        since: Time,
        until: Time,
    ) -> Result<Option<BTreeSet<Bytes>>> {
        let mut gathered = ChangedNamesCollector::default();
        let wanted = pb::ChangesWanted { since: since.0, died_until: until.0.max(1), cursor: Bytes::new() };
        let is_known = gathered.ask(&self.client, directory, wanted).await?;
        Ok(is_known.then_some(gathered.names))
    }

    /// Returns the names in a directory that may have changed after `since`, or `None` if the directory has
    /// no index or the index cannot answer.
    #[doc(hidden)]
    pub async fn changed_names(&self, directory: InodeId, since: Time) -> Result<Option<BTreeSet<Bytes>>> {
        let mut gathered = ChangedNamesCollector::default();
        let wanted = pb::ChangesWanted { since: since.0, ..Default::default() };
        let is_known = gathered.ask(&self.client, directory, wanted).await?;
        Ok(is_known.then_some(gathered.names))
    }

    /// Returns whether a deleted entry with this name, deletion time and target still exists.
    pub async fn has_death(
        &self,
        directory: InodeId,
        name: &Bytes,
        died_at: Time,
        target: InodeId,
    ) -> Result<bool> {
        Ok(self.dead_entry(directory, name, died_at, target).await?.is_some())
    }

    /// Returns the deleted entry with this name, deletion time and target, if it still exists.
    pub async fn dead_entry(
        &self,
        directory: InodeId,
        name: &Bytes,
        died_at: Time,
        target: InodeId,
    ) -> Result<Option<pb::Entry>> {
        let op = pb::List {
            directory: directory.0,
            dead: true,
            with_markers: true,
            after_name: name.clone(),
            after_died_at: died_at.0.saturating_sub(1),
            limit: 1,
            goes_on: true,
            ..pb::List::default()
        };
        // The directory may have been purged.
        let reply = if_found(self.client.shared.ask_about(directory, op).await)?.unwrap_or_default();
        let wanted = (name, died_at.0, target.0);
        Ok(reply.entries.into_iter().find(|entry| (&entry.name, entry.died_at, entry.target) == wanted))
    }

    /// Returns the entry that the inode of `entry` had before it was moved there or undeleted, and that
    /// entry's directory. Returns `None` if the older entry no longer exists.
    pub async fn older_entry(&self, entry: &pb::Entry) -> Result<Option<(InodeId, pb::Entry)>> {
        let Some(mut search) = OlderSearch::new(entry) else { return Ok(None) };
        while let Some(op) = search.request() {
            let reply = self.client.shared.ask_about(InodeId(op.directory), op).await;
            search.answer(if_found(reply)?.unwrap_or_default());
        }
        Ok(search.finish())
    }

    /// Counts the entries of the same name that were deleted after `entry`, up to `most`.
    pub async fn newer_deaths(&self, directory: InodeId, entry: &pb::Entry, most: u32) -> Result<u32> {
        let after = entry.name.clone();
        let after_died_at = entry.died_at;
        let mut entries = DeadEntries { after, after_died_at, ..self.dead_entries(directory) };
        let mut newer = 0;
        while newer < most
            && let Some(page) = entries.next_page((most - newer).min(PAGE_ENTRIES_MAX)).await?
        {
            let of_name = page.iter().take_while(|next| next.name == entry.name).count();
            let deaths = page[..of_name].iter().filter(|next| !next.state().is_marker);
            newer += u32::try_from(deaths.count()).unwrap_or(u32::MAX);
            if of_name < page.len() {
                break;
            }
        }
        Ok(newer)
    }

    /// Returns the attributes of an inode, or `None` if it does not exist.
    pub async fn attributes_of(&self, inode: InodeId) -> Result<Option<pb::Attributes>> {
        let reply = self.client.shared.ask_about(inode, pb::Stat { inode: inode.0, at: 0 }).await;
        Ok(if_found(reply)?.and_then(|reply| reply.attributes))
    }

    /// Returns the stored totals of a directory, or `None` if it does not exist.
    pub async fn stored_totals(&self, directory: InodeId) -> Result<Option<pb::TotalsReport>> {
        let reply =
            self.client.shared.ask_about(directory, pb::GetTotals { inodes: vec![directory.0] }).await;
        Ok(if_found(reply)?.and_then(|reply| reply.reports.into_iter().next()))
    }

    /// Removes deleted entries of one directory that are no longer needed. The reply names the entries that
    /// the shard did not remove. If `next` is set, the same request also records the scan like
    /// [`Upkeep::visited`], with no bytes retained by snapshots.
    pub async fn collect(&self, op: pb::Collect, next: Option<Time>) -> Result<pb::CollectReply> {
        let directory = InodeId(op.directory);
        let visited = next.map(|next| pb::Visited {
            directory: directory.0,
            next: next.0,
            over: Vec::new(),
            pinned_bytes: Some(0),
        });
        let ops = [Some(write_op::Op::Collect(op)), visited.map(write_op::Op::Visited)];
        let ops = ops.into_iter().flatten().collect();
        let results = self.client.shared.shard_write(directory.shard(), ops).await?;
        match results.into_iter().next().and_then(|result| result.result) {
            Some(write_result::Result::Collect(reply)) => Ok(reply),
            Some(write_result::Result::Error(error)) => {
                Err(ClientError::from_shard(&error, format_args!("inode {directory}")))
            }
            _ => Err(ClientError::other_reply("collect")),
        }
    }

    /// Removes a batch of former attributes of a shard's inodes that are in no snapshot. Returns whether more
    /// are due.
    pub async fn collect_attributes(&self, shard: ShardId, removal: pb::Removal) -> Result<bool> {
        let op = write_op::Op::CollectAttributes(pb::CollectAttributes { removal: Some(removal) });
        let results = self.client.shared.shard_write(shard, vec![op]).await?;
        match results.into_iter().next().and_then(|result| result.result) {
            Some(write_result::Result::CollectAttributes(reply)) => Ok(reply.more),
            Some(write_result::Result::Error(error)) => {
                Err(ClientError::from_shard(&error, format_args!("shard {shard}")))
            }
            _ => Err(ClientError::other_reply("collect")),
        }
    }

    /// Asks the coordinator to remove one entry that owns a directory, or a file on another shard.
    pub async fn collect_inode(&self, op: pb::PurgeInode) -> Result<()> {
        let what = format!("inode {}", InodeId(op.target));
        self.client.shared.transact(op, &what).await.map(drop)
    }

    /// Records that the collector has scanned a directory, when the next scan is due, and how many bytes only
    /// snapshots keep there.
    pub async fn visited(&self, directory: InodeId, next: Time, pinned_bytes: Option<u64>) -> Result<()> {
        self.send_visited(pb::Visited {
            directory: directory.0,
            next: next.0,
            over: Vec::new(),
            pinned_bytes,
        })
        .await
    }

    /// Removes a directory's records of former parents whose policies and snapshots no longer retain any of
    /// its entries.
    pub async fn forget_parents(&self, directory: InodeId, over: Vec<pb::FormerParent>) -> Result<()> {
        self.send_visited(pb::Visited { directory: directory.0, next: 0, over, pinned_bytes: None }).await
    }

    async fn send_visited(&self, op: pb::Visited) -> Result<()> {
        self.client.change(InodeId(op.directory), write_op::Op::Visited(op)).await
    }
}

/// The deleted entries of a directory ([`Upkeep::dead_entries`]), sorted by name and deletion time.
#[derive(Debug)]
pub struct DeadEntries {
    client: Client,
    directory: InodeId,
    after: Bytes,
    after_died_at: u64,
    until: Time,
    ended: bool,
    only: Option<SomeNames>,
    is_indexed: bool,
}

impl DeadEntries {
    /// Starts the listing at the entry with this name and deletion time.
    pub(super) fn starting_at(self, name: &Bytes, died_at: u64) -> DeadEntries {
        DeadEntries { after: name.clone(), after_died_at: died_at.saturating_sub(1), ..self }
    }

    /// Makes the following pages leave out entries that were deleted at `time` or later.
    pub fn skip_deaths_since(&mut self, time: Time) {
        self.until = time;
    }

    /// Returns whether the directory has an index of its names by time, according to the most recent page.
    #[doc(hidden)]
    pub fn is_indexed(&self) -> bool {
        self.is_indexed
    }

    /// Returns whether the final page has been read.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Returns the next page of at most `limit` entries, which may be empty, or `None` at the end. All shards
    /// of a host wait while one of them reads a page, which takes a few milliseconds for a thousand entries.
    pub async fn next_page(&mut self, limit: u32) -> Result<Option<Vec<pb::Entry>>> {
        if self.ended {
            return Ok(None);
        }
        let wanted = self.only.as_ref().map(|names| names.wanted(&self.after));
        let op = pb::List {
            only: wanted.clone(),
            directory: self.directory.0,
            dead: true,
            with_markers: true,
            after_name: self.after.clone(),
            after_died_at: self.after_died_at,
            until: self.until.0,
            limit,
            want_attributes: true,
            goes_on: true,
            ..pb::List::default()
        };
        let mut reply = self.client.shared.ask_about(self.directory, op).await?;
        if let Some(names) = &self.only {
            names.extend_page(wanted.as_ref(), &mut reply);
        }
        self.is_indexed = reply.is_indexed;
        let last = match reply.entries.last() {
            _ if !reply.looked_at.is_empty() => Some((reply.looked_at, reply.looked_at_died_at)),
            last => last.map(|last| (last.name.clone(), last.died_at)),
        };
        let before = (std::mem::take(&mut self.after), self.after_died_at);
        match last {
            Some(last) if last > before => (self.after, self.after_died_at) = last,
            None if !reply.more => {}
            _ => return Err(ClientError::protocol("a page of deleted entries is out of order")),
        }
        self.ended = !reply.more;
        Ok(Some(reply.entries))
    }
}
