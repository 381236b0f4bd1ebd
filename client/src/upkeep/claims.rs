//! Finds everything that needs a file version, together with the storage policies that apply to each such
//! use. `eggs_client_core::needs::redundancy` bases its decisions on these redundancy requirements (claims).
//!
//! The search goes from the version to its hard links and to the files that share its data, from each of
//! these to its current and former names, and from each name up to the root through current and former
//! parents. An inode's directory is taken from the totals, which may lag. Anything that cannot be found
//! results in a requirement without policies.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use eggs_client_core::needs::redundancy::{RedundancyClaim, strongest};
use eggs_client_core::needs::{DeadName, Need};
use eggs_client_core::retention::LinkPlaces;
use eggs_proto::limits::{LEVEL_LOANS, PAGE_ENTRIES_MAX};
use eggs_proto::{Date, InodeId, Time, pb, policy, totals};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::error::{Result, if_found};
use crate::internal::Internal;
use crate::types::Entry;
use crate::upkeep::{Keepers, Upkeep};
use crate::{Client, Directory};

/// Maximum number of steps in one search, and maximum number of cached inodes (JA-5).
const STEPS_MAX: usize = 1 << 16;
/// Maximum number of pages of a directory that are searched for an inode.
const PAGES_MAX: usize = 8;

/// A hint on where to search for the entry that owns an inode.
#[derive(Debug)]
struct EntryHint {
    directory: InodeId,
    /// The entry's name, or empty if it is unknown.
    name: Bytes,
    /// A lower bound on the entry's deletion time.
    since: u64,
}

/// Finds the redundancy requirements (claims) of file versions, based on one copy of the snapshot list.
/// Results are cached, so an instance should be replaced after a few seconds.
#[derive(Debug)]
pub struct ClaimFinder {
    upkeep: Upkeep,
    keepers: Keepers,
    level: u32,
    directories: Mutex<BTreeMap<InodeId, Option<Arc<DirectoryPlacement>>>>,
    inodes: Mutex<BTreeMap<InodeId, Arc<InodeClaims>>>,
}

/// A directory's own storage policies, and its current and former parents.
#[derive(Debug)]
struct DirectoryPlacement {
    policies: pb::Policies,
    /// The directory's parent, or its last parent if it was removed.
    parent: InodeId,
    was_in: Vec<pb::FormerParent>,
}

/// The redundancy that an inode's names require (claims), and the other inodes that need its contents.
#[derive(Debug, Default)]
struct InodeClaims {
    claims: Vec<RedundancyClaim>,
    users: Vec<(InodeId, Need)>,
}

/// A partially followed path from a name up to the root.
#[derive(Debug, Clone, PartialEq)]
struct PathToRoot {
    next: InodeId,
    /// The time until which the name was reachable through this path.
    until: Time,
    need: Need,
    policies: pb::Policies,
}

impl Upkeep {
    /// Reads the snapshots, and returns a finder for the redundancy requirements (claims) of file versions.
    /// `level` is the cluster's feature level.
    pub async fn claims(&self, level: u32) -> Result<ClaimFinder> {
        Ok(ClaimFinder::new(self, self.keepers().await?, level))
    }
}

impl ClaimFinder {
    fn new(upkeep: &Upkeep, keepers: Keepers, level: u32) -> ClaimFinder {
        ClaimFinder {
            upkeep: upkeep.clone(),
            keepers,
            level,
            directories: Mutex::default(),
            inodes: Mutex::default(),
        }
    }

    /// Creates a finder only for queries about hard links, which need neither snapshots nor the cluster
    /// secret.
    pub fn for_writer(upkeep: &Upkeep) -> ClaimFinder {
        ClaimFinder::new(upkeep, Keepers::default(), LEVEL_LOANS)
    }

    /// Returns the redundancy that a file's hard links require of its next version, which nothing else needs
    /// yet.
    pub fn of_links(&self, anchor: InodeId) -> BoxFuture<'_, Result<Vec<RedundancyClaim>>> {
        Box::pin(async move {
            let mut directories = BTreeSet::new();
            for links in self.links(anchor).await?.chunks(PAGE_ENTRIES_MAX as usize / 4) {
                let op = pb::GetTotals { inodes: links.iter().map(|link| link.0).collect() };
                let reply = self.upkeep.client.shared.ask_about(anchor, op).await?;
                directories.extend(reply.reports.iter().map(|report| InodeId(report.counted_in)));
            }
            let mut claims = Vec::new();
            for directory in directories {
                self.climb(directory, Time::MAX..Time::MAX, Need::HardLink, &mut claims).await?;
            }
            Ok(self.with_defaults(claims))
        })
    }

    /// Finds a directory's hard links whose totals include history, and returns the hidden directories
    /// (anchors) of their files.
    pub fn anchors_with_history(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<InodeId>>> {
        Box::pin(async move {
            let mut anchors = Vec::new();
            let mut next = Some(InodeId::NULL);
            while let Some(after) = next {
                let page = self.children(directory, after).await?;
                next = page.children.last().filter(|_| page.more).map(|last| InodeId(last.inode));
                let with_history = page
                    .children
                    .iter()
                    .filter(|child| child.totals.is_some_and(|totals| totals.past_files > 0));
                for link in with_history
                    .map(|child| InodeId(child.inode))
                    .filter(|child| child.is_link())
                    .collect::<Vec<_>>()
                {
                    let linked = self.upkeep.attributes_of(link).await?.and_then(|file| file.linked);
                    anchors.extend(linked.map(|linked| InodeId(linked.anchor)));
                }
            }
            Ok(anchors)
        })
    }

    /// Returns the directories that contain or contained the hard links of the file whose hidden directory is
    /// `anchor`. Returns `None` if a link cannot be found, which happens for a few seconds after a move.
    pub fn link_places(&self, anchor: InodeId) -> BoxFuture<'_, Result<Option<LinkPlaces>>> {
        Box::pin(async move {
            let links = self.links(anchor).await?;
            let mut directories = BTreeMap::<InodeId, Time>::new();
            for &link in &links {
                let mut name = self.owner(link, None).await?;
                if name.is_none() || links.len() > STEPS_MAX {
                    return Ok(None);
                }
                while let Some((directory, entry)) = name {
                    let until = directories.entry(directory).or_default();
                    *until = entry.version_until().max(*until);
                    name = self.upkeep.older_entry(&entry).await?;
                }
            }
            directories.retain(|directory, _| !directory.is_anchor());
            Ok(Some(LinkPlaces { anchor, directories }))
        })
    }

    fn with_defaults(&self, mut claims: Vec<RedundancyClaim>) -> Vec<RedundancyClaim> {
        for claim in &mut claims {
            claim.policies = claim.policies.take().map(|policies| self.upkeep.client.with_defaults(policies));
        }
        claims
    }

    /// Returns the redundancy requirements (claims) of a version. `listed` is the directory and the entry in
    /// which the caller found the version.
    pub fn on(
        &self,
        version: InodeId,
        listed: Option<(InodeId, &Entry)>,
    ) -> BoxFuture<'_, Result<Vec<RedundancyClaim>>> {
        let name = listed.map(|(directory, entry)| EntryHint {
            directory,
            name: entry.name.clone(),
            since: entry.died_at.unwrap_or(entry.created_at).0,
        });
        Box::pin(async move {
            let InodeClaims { mut claims, users: mut waiting } = self.find(version, name).await?;
            let mut seen = BTreeSet::from([version]);
            while let Some((inode, need)) = waiting.pop() {
                if seen.len() > STEPS_MAX {
                    add(&mut claims, need, None);
                    break;
                }
                if !seen.insert(inode) {
                    continue;
                }
                let found = self.remembered(inode).await?;
                for claim in &found.claims {
                    let is_present = matches!(claim.need, Need::Name | Need::Retention);
                    add(&mut claims, if is_present { need } else { claim.need }, claim.policies.clone());
                }
                waiting.extend(found.users.iter().map(|&(user, _)| (user, need)));
            }
            Ok(self.with_defaults(claims))
        })
    }

    async fn remembered(&self, inode: InodeId) -> Result<Arc<InodeClaims>> {
        if let Some(found) = self.inodes.lock().get(&inode) {
            return Ok(Arc::clone(found));
        }
        let found = Arc::new(self.find(inode, None).await?);
        // Do not cache the result for the hidden directory of a hard-linked file (an anchor), because a new
        // link must be seen immediately.
        Ok(if inode.is_anchor() { found } else { remember(&self.inodes, inode, found) })
    }

    async fn find(&self, inode: InodeId, name: Option<EntryHint>) -> Result<InodeClaims> {
        let mut found = InodeClaims::default();
        if inode.is_anchor() {
            found.users.extend(self.links(inode).await?.into_iter().map(|link| (link, Need::HardLink)));
        } else if inode.is_link() {
            self.names(inode, None, &mut found.claims).await?;
        } else {
            // A file that shares data and is still being written has no attributes yet, and no name.
            let file = self.upkeep.attributes_of(inode).await?.unwrap_or_default();
            if !file.nameless {
                let anchor = file.linked.map(|linked| InodeId(linked.anchor));
                self.names(inode, name.filter(|_| anchor.is_none()), &mut found.claims).await?;
                found.users.extend(anchor.map(|anchor| (anchor, Need::HardLink)));
            }
            found.users.extend(self.borrowers(inode).await?.into_iter().map(|file| (file, Need::Borrower)));
        }
        Ok(found)
    }

    /// Returns the hard links of the file whose hidden directory is `anchor`. Deleted links are included,
    /// because they can be undeleted and then point to the current version.
    async fn links(&self, anchor: InodeId) -> Result<Vec<InodeId>> {
        let mut links = Vec::new();
        loop {
            let page = self.children(anchor, links.last().copied().unwrap_or_default()).await?;
            links.extend(page.children.iter().map(|link| InodeId(link.inode)));
            if !page.more || page.children.is_empty() || links.len() > STEPS_MAX {
                return Ok(links);
            }
        }
    }

    async fn children(&self, directory: InodeId, after: InodeId) -> Result<pb::ListChildrenReply> {
        let op = pb::ListChildren { directory: directory.0, after_inode: after.0, ..Default::default() };
        Ok(if_found(self.upkeep.client.shared.ask_about(directory, op).await)?.unwrap_or_default())
    }

    async fn borrowers(&self, lender: InodeId) -> Result<Vec<InodeId>> {
        let mut borrowers = Vec::new();
        let mut more = self.level >= LEVEL_LOANS;
        while more && borrowers.len() <= STEPS_MAX {
            let after = borrowers.last().copied().unwrap_or_default();
            let page = self.upkeep.borrowers(lender, after, PAGE_ENTRIES_MAX).await?.unwrap_or_default();
            more = page.more && !page.borrowers.is_empty();
            borrowers.extend(page.borrowers.into_iter().map(InodeId));
        }
        Ok(borrowers)
    }

    /// Records the redundancy that is required by the entry that owns an inode, and by the inode's former
    /// names that are still retained.
    async fn names(
        &self,
        inode: InodeId,
        name: Option<EntryHint>,
        claims: &mut Vec<RedundancyClaim>,
    ) -> Result<()> {
        let Some((directory, mut entry)) = self.owner(inode, name).await? else {
            add(claims, Need::Name, None);
            return Ok(());
        };
        let need = if entry.died_at == 0 { Need::Name } else { Need::Retention };
        self.climb(directory, life(&entry), need, claims).await?;
        self.lock(directory, life(&entry), claims).await?;
        if self.may_have_object_lock(inode, directory, &entry).await? {
            add(claims, Need::ObjectLock, None);
        }
        while let Some((directory, older)) = self.upkeep.older_entry(&entry).await? {
            if let Some(need) = self.keeper(directory, life(&older)).await? {
                self.climb(directory, life(&older), need, claims).await?;
                self.lock(directory, life(&older), claims).await?;
            }
            entry = older;
        }
        Ok(())
    }

    /// Records a redundancy requirement (claim) if a locked snapshot contains the name. The requirement has
    /// no policies, because a login can weaken policies (BK-7).
    async fn lock(
        &self,
        directory: InodeId,
        life: Range<Time>,
        claims: &mut Vec<RedundancyClaim>,
    ) -> Result<()> {
        // The hidden directory of a hard-linked file (an anchor) requires no redundancy itself. The
        // requirements come from the file's links.
        if directory.is_anchor() || !self.keepers.pins().iter().any(pb::Pin::is_locked) {
            return Ok(());
        }
        let rule = self.keepers.rule(&self.upkeep, directory, 0).await?;
        if rule.pin(life.start, life.end).is_some_and(pb::Pin::is_locked) {
            add(claims, Need::LockedSnapshot, None);
        }
        Ok(())
    }

    /// Returns whether the file may have an object lock. `entry` comes from [`ClaimFinder::owner`], which may
    /// have synthesized it without reading it. An entry that cannot be found counts as locked.
    async fn may_have_object_lock(
        &self,
        file: InodeId,
        directory: InodeId,
        entry: &pb::Entry,
    ) -> Result<bool> {
        let now = Date::uncorrected(self.keepers.read_at()).min(Internal(&self.upkeep.client).lock_date());
        if !entry.name.is_empty() || !self.keepers.has_object_locks() {
            return Ok(entry.state().is_locked(now));
        }
        let found =
            self.entry(file, EntryHint { directory, name: Bytes::new(), since: entry.created_at }).await?;
        Ok(found.is_none_or(|(_, entry)| entry.state().is_locked(now)))
    }

    /// Finds the entry that owns an inode, and its directory.
    async fn owner(&self, inode: InodeId, name: Option<EntryHint>) -> Result<Option<(InodeId, pb::Entry)>> {
        if let Some(name) = name
            && let Some(found) = self.entry(inode, name).await?
        {
            return Ok(Some(found));
        }
        let reply =
            self.upkeep.client.shared.ask_about(inode, pb::GetTotals { inodes: vec![inode.0] }).await?;
        let Some(report) = reply.reports.first().filter(|report| report.counted_in != 0) else {
            return Ok(None);
        };
        let directory = InodeId(report.counted_in);
        if inode.is_link() || inode.shard() != directory.shard() {
            let page = self.children(directory, InodeId(inode.0 - 1)).await?;
            let Some(child) = page.children.into_iter().find(|child| child.inode == inode.0) else {
                return Ok(None);
            };
            return self.entry(inode, EntryHint { directory, name: child.name, since: child.since }).await;
        }
        if report.counted_since != 0 {
            return self
                .entry(inode, EntryHint { directory, name: Bytes::new(), since: report.counted_since })
                .await;
        }
        // The file has never moved, so its name is not needed.
        let file = self.upkeep.attributes_of(inode).await?;
        Ok(file.map(|file| (directory, pb::Entry { created_at: file.created_at, ..Default::default() })))
    }

    /// Searches a directory for the entry that owns an inode.
    async fn entry(
        &self,
        inode: InodeId,
        EntryHint { directory, name, since }: EntryHint,
    ) -> Result<Option<(InodeId, pb::Entry)>> {
        let living = pb::List {
            directory: directory.0,
            prefix: name.clone(),
            limit: 1,
            goes_on: true,
            ..Default::default()
        };
        let dead = pb::List {
            dead: true,
            with_markers: true,
            since,
            after_name: name.clone(),
            after_died_at: since.saturating_sub(1),
            ..living.clone()
        };
        for mut op in [living, dead] {
            for _ in 0..PAGES_MAX {
                let page = self.upkeep.client.shared.ask_about(directory, op.clone()).await;
                let page = if_found(page)?.unwrap_or_default();
                let owns = |entry: &&pb::Entry| entry.target == inode.0 && (entry.owned || !op.dead);
                if let Some(entry) = page.entries.iter().find(owns) {
                    return Ok(Some((directory, entry.clone())));
                }
                let (after_name, after_died_at) = match page.entries.last() {
                    Some(last) if page.looked_at.is_empty() => (last.name.clone(), last.died_at),
                    _ => (page.looked_at, page.looked_at_died_at),
                };
                let may_follow = name.is_empty() || op.dead && after_name == name;
                if !page.more || !may_follow {
                    break;
                }
                op = pb::List { after_name, after_died_at, limit: PAGE_ENTRIES_MAX, ..op };
            }
        }
        Ok(None)
    }

    /// Returns why a name that existed in `directory` during the past period `life` is still retained: by a
    /// snapshot, or by a retention policy. Returns `None` if it is not retained.
    async fn keeper(&self, directory: InodeId, life: Range<Time>) -> Result<Option<Need>> {
        let rule = self.keepers.rule(&self.upkeep, directory, 0).await?;
        let key_state = Some(pb::KeyState { has_left: true, ..Default::default() });
        let entry =
            pb::Entry { created_at: life.start.0, died_at: life.end.0, key_state, ..Default::default() };
        let name = DeadName::new(directory, &entry, &rule, None, 0, self.keepers.read_at());
        Ok(name.pin.map(|_| Need::Snapshot).or(name.kept_until.map(|_| Need::OldName)))
    }

    /// Records the redundancy that is required by each path, current or historical, through which a name in
    /// `directory` is reachable.
    async fn climb(
        &self,
        directory: InodeId,
        life: Range<Time>,
        need: Need,
        claims: &mut Vec<RedundancyClaim>,
    ) -> Result<()> {
        // The hidden directory of a hard-linked file (an anchor) requires no redundancy itself. The
        // requirements come from the file's links.
        if directory.is_anchor() {
            return Ok(());
        }
        let mut waiting =
            vec![PathToRoot { next: directory, until: life.end, need, policies: pb::Policies::default() }];
        let mut seen = BTreeMap::<InodeId, Vec<PathToRoot>>::new();
        for _ in 0..STEPS_MAX {
            let Some(way) = waiting.pop() else { return Ok(()) };
            let ways = seen.entry(way.next).or_default();
            if ways.contains(&way) {
                continue;
            }
            ways.push(way.clone());
            if way.next.is_null() {
                add(claims, way.need, None);
                continue;
            }
            // Stop following a path that leads through a purged directory.
            let Some(place) = self.place(way.next).await? else { continue };
            let policies = policy::inherit(way.policies, &place.policies);
            for was in place.was_in.iter().filter(|was| life.start.0 < was.until) {
                let until = way.until.min(Time(was.until));
                let keeper = self.keeper(directory, life.start..until).await?;
                waiting.extend(keeper.map(|need| PathToRoot {
                    next: InodeId(was.directory),
                    until,
                    need,
                    policies: policies.clone(),
                }));
            }
            match way.next {
                InodeId::ROOT => add(claims, way.need, Some(policies)),
                _ => waiting.push(PathToRoot { next: place.parent, policies, ..way }),
            }
        }
        add(claims, need, None);
        Ok(())
    }

    async fn place(&self, directory: InodeId) -> Result<Option<Arc<DirectoryPlacement>>> {
        if let Some(known) = self.directories.lock().get(&directory) {
            return Ok(known.clone());
        }
        let attributes = self.upkeep.attributes_of(directory).await?;
        let places = self.upkeep.places(&[directory]).await?.pop();
        let place =
            attributes.zip(places).map(|(attributes, pb::DirectoryPlaces { owner, mut was_in, .. })| {
                let parent = was_in.pop_if(|_| owner == 0).map_or(owner, |last| last.directory);
                let policies = storage_policies(attributes.policies.unwrap_or_default());
                Arc::new(DirectoryPlacement { policies, parent: InodeId(parent), was_in })
            });
        Ok(remember(&self.directories, directory, place))
    }
}

/// Keeps only the policies that determine how data is protected. These are the same for most directories.
fn storage_policies(own: pb::Policies) -> pb::Policies {
    let tiers = pb::Tiers::of(&own).if_set();
    let minimums = totals::quotas(&own).iter().filter(|quota| quota.parity_min.is_some());
    let quotas = minimums
        .map(|&pb::Quota { directory, parity_min, .. }| pb::Quota {
            directory,
            parity_min,
            ..Default::default()
        })
        .collect();
    let retention = pb::Retention { tiers, quotas, ..Default::default() };
    let retention = (retention != pb::Retention::default()).then_some(retention);
    pb::Policies { span: own.span, block: own.block, stripe: own.stripe, retention, ..Default::default() }
}

fn life(entry: &pb::Entry) -> Range<Time> {
    Time(entry.created_at)..if entry.died_at == 0 { Time::MAX } else { Time(entry.died_at) }
}

fn add(claims: &mut Vec<RedundancyClaim>, need: Need, policies: Option<pb::Policies>) {
    let claim = RedundancyClaim { need, policies };
    if !claims.contains(&claim) {
        claims.push(claim);
    }
}

fn remember<T: Clone>(known: &Mutex<BTreeMap<InodeId, T>>, inode: InodeId, value: T) -> T {
    let mut known = known.lock();
    if known.len() >= STEPS_MAX {
        known.clear();
    }
    known.insert(inode, value.clone());
    value
}

impl Client {
    /// Opens the directory with this inode, gathering its policies from its ancestors. The hidden directory
    /// of a hard-linked file (an [anchor](crate::Metadata::anchor)) gets the strongest layout among all names
    /// of that file.
    pub fn directory_inode(&self, inode: InodeId) -> BoxFuture<'_, Result<Directory>> {
        Box::pin(async move {
            let mut policies = self.gather_policies(inode).await?;
            if inode.is_anchor() {
                let claims = ClaimFinder::for_writer(&Upkeep::new(self));
                policies = strongest(&self.with_defaults(policies), &claims.of_links(inode).await?);
            }
            self.directory_with(inode, policies, format!("inode {inode}"))
        })
    }
}
