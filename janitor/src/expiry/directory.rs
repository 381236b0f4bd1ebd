//! Expiry in one directory: finds the files that are due, checks the directory's location, and deletes the
//! files (JA-16).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::upkeep::DirectoryEntry;
use eggs_client::{ClientError, Entry, ListOptions, Listing, Metadata};
use eggs_janitor_core::expiry::{Verdict, judge};
use eggs_janitor_core::glance::{Agenda, Glance};
use eggs_janitor_core::places::Places;
use eggs_proto::names::MOVING;
use eggs_proto::retention::ALL_TIME;
use eggs_proto::settings::FOLLOWER_KEY;
use eggs_proto::{InodeId, Time, pb};
use eggs_s3_core::key::UPLOADS;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::{ExpiryRound, expiry_of};
use crate::aging::{AgingScan, AgingScanResult, WHOLE_INTERVALS, is_gone};
use crate::context::PAGE;

/// Maximum age of a listing from which expired files are deleted. The age is limited because an unlink does
/// not detect that the file was touched, or that its directory was moved, since the listing.
const LISTING_AGE_MAX: Duration = Duration::from_secs(10);
/// Number of concurrent requests that check whether files are open.
const STATS_IN_FLIGHT: usize = 32;

/// Whether the files of a directory may expire now.
enum DirectoryExpiryStatus {
    Expires {
        age_ns: u64,
        /// The time since which the directory has had its current path.
        placed_at: Time,
    },
    /// No file expires in the directory, or in the directories that inherit from it.
    Spared,
    /// The directory or one of its ancestors is being moved, or was removed.
    Unknown,
}

impl ExpiryRound<'_> {
    /// Deletes the expired files of a directory. `age_ns` is the expiry age of the tree in which the walk
    /// found the directory.
    pub(super) async fn directory(
        &mut self,
        directory: InodeId,
        age_ns: u64,
        glance: Option<Glance>,
    ) -> Result<AgingScanResult, ClientError> {
        let context = self.context;
        let (mut look, mut agenda) = AgingScan::begin(context, directory, glance).await?;
        let options = ListOptions { page: PAGE, attributes: true, ..ListOptions::default() };
        let mut listing = context.client.list_inode(directory, options).with_links().only(look.only.clone());
        let deleted_before = self.deleted;
        while self.goes_on() {
            let asked = Instant::now();
            let Some(page) = listing.next_page().await? else { break };
            look.listed += page.len() as u64;
            let below = page.iter().filter(|entry| entry.target.is_directory() && entry.name != UPLOADS);
            look.below.extend(below.map(|entry| entry.target));
            let page = page.into_iter().map(|entry| to_wire(entry, &listing)).collect();
            let candidates = self.due_among(page, Time::ZERO, age_ns, &mut agenda);
            let candidates = self.without_open(candidates, &mut agenda).await?;
            if candidates.is_empty() {
                continue;
            }
            match self.standing(directory).await? {
                DirectoryExpiryStatus::Spared => return Ok(AgingScanResult::default()),
                DirectoryExpiryStatus::Expires { age_ns, placed_at } if asked.elapsed() < LISTING_AGE_MAX => {
                    let candidates = candidates.into_iter().map(|(entry, _)| entry).collect();
                    let due = self.due_among(candidates, placed_at, age_ns, &mut agenda);
                    self.unlink(directory, due, &mut agenda).await;
                }
                _ => candidates.iter().for_each(|(entry, _)| agenda.note(context.now(), &entry.name)),
            }
        }
        if self.deleted > deleted_before {
            self.prune(directory).await;
        }
        // A listing contains everything that the decision depends on, so a large directory needs no thorough
        // scans between full walks.
        let interval = context.settings.tier_interval.saturating_mul(WHOLE_INTERVALS);
        Ok(look.end(agenda, BTreeSet::new(), interval))
    }

    /// Returns the entries that have expired, each with the inode that its unlink must expect. Adds the
    /// entries that expire later to the schedule (`agenda`).
    fn due_among(
        &self,
        entries: Vec<pb::Entry>,
        placed_at: Time,
        age_ns: u64,
        agenda: &mut Agenda,
    ) -> Vec<(pb::Entry, InodeId)> {
        let now = self.context.now();
        let mut due = Vec::new();
        for entry in entries {
            match judge(&entry, placed_at, age_ns, now) {
                Verdict::Stays => {}
                Verdict::Later(at) => agenda.note(at, &entry.name),
                Verdict::Due { expected } => due.push((entry, expected)),
            }
        }
        due
    }

    /// Postpones the expiry of files that a program has open to a later round. Such files may be old but in
    /// use: a log may be quiet for a long time, and a database may write only its journal.
    async fn without_open(
        &self,
        due: Vec<(pb::Entry, InodeId)>,
        agenda: &mut Agenda,
    ) -> Result<Vec<(pb::Entry, InodeId)>, ClientError> {
        let context = self.context;
        let stats = due.iter().map(|&(_, inode)| self.is_used(inode)).collect::<Vec<_>>();
        let used: Vec<_> = stream::iter(stats).buffered(STATS_IN_FLIGHT).try_collect().await?;
        let now = context.now();
        let mut closed = Vec::new();
        for ((entry, expected), is_used) in due.into_iter().zip(used) {
            if is_used { agenda.note(now, &entry.name) } else { closed.push((entry, expected)) }
        }
        Ok(closed)
    }

    /// Whether a program has the file open, or has a lock on it.
    async fn is_used(&self, inode: InodeId) -> Result<bool, ClientError> {
        let context = self.context;
        let Some(file) = context.upkeep.attributes_of(inode).await? else { return Ok(false) };
        Ok(file.in_use_until > context.now().0 || Internal(&context.client).has_lock(&file).await?)
    }

    /// Determines whether files in a directory may expire. The policy is read before the path, so a directory
    /// that is moved in between counts as having just got its path.
    async fn standing(&self, directory: InodeId) -> Result<DirectoryExpiryStatus, ClientError> {
        // Refresh the map, so that even a long round notices if an operator pauses deletions.
        self.context.map.refresh();
        let age_ns = expiry_of(self.context, &mut Places::default(), directory).await?.age_ns;
        if age_ns == ALL_TIME {
            return Ok(DirectoryExpiryStatus::Spared);
        }
        let mut placed_at = Time::ZERO;
        let mut here = directory;
        let mut passed = BTreeSet::new();
        while passed.insert(here) {
            if self.is_followers_copy(here).await? {
                return Ok(DirectoryExpiryStatus::Spared);
            }
            if here == InodeId::ROOT {
                return Ok(DirectoryExpiryStatus::Expires { age_ns, placed_at });
            }
            let entry = self.context.upkeep.entry_of_directory(here).await?;
            let Some(DirectoryEntry { parent, name, since, .. }) = entry else { break };
            // A multipart upload must expire as a whole, or its object would lack parts. The copy that a move
            // is building must stay complete, because the move removes its source.
            if name == UPLOADS || name.starts_with(MOVING.as_bytes()) {
                return Ok(DirectoryExpiryStatus::Spared);
            }
            placed_at = placed_at.max(since);
            here = parent;
        }
        Ok(DirectoryExpiryStatus::Unknown)
    }

    /// Returns whether a directory is a follower's copy, whose contents only the source determines. A
    /// deletion there would stop the follower, and might remove the last copy of a file.
    async fn is_followers_copy(&self, directory: InodeId) -> Result<bool, ClientError> {
        let key = self.context.client.names_in(directory, format!("inode {directory}"))?.key(FOLLOWER_KEY)?;
        Ok(key.get().await?.is_some())
    }

    async fn unlink(&mut self, directory: InodeId, due: Vec<(pb::Entry, InodeId)>, agenda: &mut Agenda) {
        let context = self.context;
        if !self.goes_on() {
            return;
        }
        let names: Vec<(Bytes, InodeId)> =
            due.into_iter().map(|(entry, expected)| (entry.name, expected)).collect();
        let results = context.upkeep.unlink_expected(directory, &names).await;
        for ((name, _), result) in names.iter().zip(results) {
            match result {
                Ok(()) => {
                    metrics::counter!("eggs_janitor_expired_files_total").increment(1);
                    self.deleted += 1;
                }
                // The file was removed or replaced in the meantime, which the next walk will notice.
                Err(error) if is_gone(&error) => {}
                Err(error) => {
                    self.failed(&error);
                    agenda.note(context.now(), name);
                }
            }
        }
    }
}

/// Converts an entry of the listing's last page, keeping the fields that [`judge`] reads.
fn to_wire(entry: Entry, listing: &Listing) -> pb::Entry {
    let attributes = |file: Metadata| pb::Attributes {
        inode: file.inode.0,
        created_at: file.created_at.0,
        mtime: file.mtime.0,
        changed_at: file.changed_at.0,
        ..Default::default()
    };
    pb::Entry {
        name: entry.name,
        target: entry.target.0,
        created_at: entry.created_at.0,
        placeholder: listing.is_placeholder(entry.target),
        attributes: entry.metadata.map(attributes),
        ..Default::default()
    }
}
