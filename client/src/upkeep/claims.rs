//! Finds the needs of a version with the policies of their places, for the decisions of `eggs_client_core::needs::redundancy`.
//!
//! The search goes from the version to its hard links and borrowers, from each of these to its present and former names, and from each name
//! up to the root through present and former parents. An inode knows its directory from the totals, which may lag. What cannot be found
//! is a claim without policies.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use eggs_client_core::needs::redundancy::{Claim, strongest};
use eggs_client_core::needs::{DeadName, Need};
use eggs_client_core::retention::LinkPlaces;
use eggs_proto::limits::{LEVEL_LOANS, PAGE_ENTRIES_MAX};
use eggs_proto::{InodeId, Time, pb, policy};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::error::{Result, if_found};
use crate::types::Entry;
use crate::upkeep::{Keepers, Upkeep};
use crate::{Client, Directory};

/// The most steps of one search, and the most inodes that are remembered (JA-5).
const STEPS_MAX: usize = 1 << 16;
/// Pages of a directory that are searched for an inode.
const PAGES_MAX: usize = 8;

/// Where the entry that owns an inode is searched for.
#[derive(Debug)]
struct Name {
    directory: InodeId,
    /// Empty if it is not known.
    name: Bytes,
    /// The entry has not died before then.
    since: u64,
}

/// Searches by one reading of the snapshots. It remembers what it has read, so it should be replaced after some seconds.
#[derive(Debug)]
pub struct Claims {
    upkeep: Upkeep,
    keepers: Keepers,
    level: u32,
    directories: Mutex<BTreeMap<InodeId, Option<Arc<Place>>>>,
    inodes: Mutex<BTreeMap<InodeId, Arc<Found>>>,
}

/// A directory with its own policies.
#[derive(Debug)]
struct Place {
    policies: pb::Policies,
    /// Of a removed directory its last one.
    parent: InodeId,
    was_in: Vec<pb::FormerParent>,
}

/// The claims of the names of an inode, and the inodes that need its contents.
#[derive(Debug, Default)]
struct Found {
    claims: Vec<Claim>,
    users: Vec<(InodeId, Need)>,
}

/// A way to the root, as far as it is followed.
#[derive(Debug, Clone, PartialEq)]
struct Way {
    next: InodeId,
    /// Until when the name was reached by it.
    until: Time,
    need: Need,
    policies: pb::Policies,
}

impl Upkeep {
    /// Reads the snapshots. `level` is that of the cluster.
    pub async fn claims(&self, level: u32) -> Result<Claims> {
        Ok(Claims::new(self, self.keepers().await?, level))
    }
}

impl Claims {
    fn new(upkeep: &Upkeep, keepers: Keepers, level: u32) -> Claims {
        Claims {
            upkeep: upkeep.clone(),
            keepers,
            level,
            directories: Mutex::default(),
            inodes: Mutex::default(),
        }
    }

    /// For the questions about hard links alone, which need no snapshots and no cluster secret.
    pub fn for_writer(upkeep: &Upkeep) -> Claims {
        Claims::new(upkeep, Keepers::default(), LEVEL_LOANS)
    }

    /// What the hard links of a file ask of its next version, which has no other needs yet.
    pub fn of_links(&self, anchor: InodeId) -> BoxFuture<'_, Result<Vec<Claim>>> {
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

    /// The anchors of the hard links in a directory whose totals have history.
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

    /// `None` if a link cannot be found, as for some seconds after a move.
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

    fn with_defaults(&self, mut claims: Vec<Claim>) -> Vec<Claim> {
        for claim in &mut claims {
            claim.policies = claim.policies.take().map(|policies| self.upkeep.client.with_defaults(policies));
        }
        claims
    }

    /// The claims on a version. `listed`: the directory and the entry in which the caller has met it.
    pub fn on(
        &self,
        version: InodeId,
        listed: Option<(InodeId, &Entry)>,
    ) -> BoxFuture<'_, Result<Vec<Claim>>> {
        let name = listed.map(|(directory, entry)| Name {
            directory,
            name: entry.name.clone(),
            since: entry.died_at.unwrap_or(entry.created_at).0,
        });
        Box::pin(async move {
            let Found { mut claims, users: mut waiting } = self.find(version, name).await?;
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

    async fn remembered(&self, inode: InodeId) -> Result<Arc<Found>> {
        if let Some(found) = self.inodes.lock().get(&inode) {
            return Ok(Arc::clone(found));
        }
        let found = Arc::new(self.find(inode, None).await?);
        // A new link must be seen at once.
        Ok(if inode.is_anchor() { found } else { remember(&self.inodes, inode, found) })
    }

    async fn find(&self, inode: InodeId, name: Option<Name>) -> Result<Found> {
        let mut found = Found::default();
        if inode.is_anchor() {
            found.users.extend(self.links(inode).await?.into_iter().map(|link| (link, Need::HardLink)));
        } else if inode.is_link() {
            self.names(inode, None, &mut found.claims).await?;
        } else {
            // A borrower that is being written has no attributes yet, and no name.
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

    /// With those that are deleted: they can be undeleted, and then lead to the present version.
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

    /// Adds the claims of the entry that owns an inode, and of its former names that are kept.
    async fn names(&self, inode: InodeId, name: Option<Name>, claims: &mut Vec<Claim>) -> Result<()> {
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

    /// Adds the claim of a locked snapshot that has a name. It has no policies, because a login can lower those (BK-7).
    async fn lock(&self, directory: InodeId, life: Range<Time>, claims: &mut Vec<Claim>) -> Result<()> {
        // The links of an anchor speak for it.
        if directory.is_anchor() || !self.keepers.pins().iter().any(pb::Pin::is_locked) {
            return Ok(());
        }
        let rule = self.keepers.rule(&self.upkeep, directory, 0).await?;
        if rule.pin(life.start, life.end).is_some_and(pb::Pin::is_locked) {
            add(claims, Need::LockedSnapshot, None);
        }
        Ok(())
    }

    /// `entry` is from [`Claims::owner`], which may not have read it. An entry that cannot be found counts as locked.
    async fn may_have_object_lock(
        &self,
        file: InodeId,
        directory: InodeId,
        entry: &pb::Entry,
    ) -> Result<bool> {
        let now = self.keepers.read_at().min(self.upkeep.client.lock_date());
        if !entry.name.is_empty() || !self.keepers.has_object_locks() {
            return Ok(entry.state().is_locked(now));
        }
        let found = self.entry(file, Name { directory, name: Bytes::new(), since: entry.created_at }).await?;
        Ok(found.is_none_or(|(_, entry)| entry.state().is_locked(now)))
    }

    /// The entry that owns an inode, with its directory.
    async fn owner(&self, inode: InodeId, name: Option<Name>) -> Result<Option<(InodeId, pb::Entry)>> {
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
            return self.entry(inode, Name { directory, name: child.name, since: child.since }).await;
        }
        if report.counted_since != 0 {
            return self
                .entry(inode, Name { directory, name: Bytes::new(), since: report.counted_since })
                .await;
        }
        // It has never moved, so its name does not matter.
        let file = self.upkeep.attributes_of(inode).await?;
        Ok(file.map(|file| (directory, pb::Entry { created_at: file.created_at, ..Default::default() })))
    }

    /// Searches a directory for the entry that owns an inode.
    async fn entry(
        &self,
        inode: InodeId,
        Name { directory, name, since }: Name,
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

    /// What keeps a name that a directory had during a time that is over.
    async fn keeper(&self, directory: InodeId, life: Range<Time>) -> Result<Option<Need>> {
        let rule = self.keepers.rule(&self.upkeep, directory, 0).await?;
        let key_state = Some(pb::KeyState { has_left: true, ..Default::default() });
        let entry =
            pb::Entry { created_at: life.start.0, died_at: life.end.0, key_state, ..Default::default() };
        let name = DeadName::new(directory, &entry, &rule, None, 0, self.keepers.read_at());
        Ok(name.pin.map(|_| Need::Snapshot).or(name.kept_until.map(|_| Need::OldName)))
    }

    /// Adds a claim for each way by which a name in a directory is reached, now or in history.
    async fn climb(
        &self,
        directory: InodeId,
        life: Range<Time>,
        need: Need,
        claims: &mut Vec<Claim>,
    ) -> Result<()> {
        // The links of an anchor speak for it.
        if directory.is_anchor() {
            return Ok(());
        }
        let mut waiting =
            vec![Way { next: directory, until: life.end, need, policies: pb::Policies::default() }];
        let mut seen = BTreeMap::<InodeId, Vec<Way>>::new();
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
            // Nothing is reached through a purged directory.
            let Some(place) = self.place(way.next).await? else { continue };
            let policies = policy::inherit(way.policies, &place.policies);
            for was in place.was_in.iter().filter(|was| life.start.0 < was.until) {
                let until = way.until.min(Time(was.until));
                let keeper = self.keeper(directory, life.start..until).await?;
                waiting.extend(keeper.map(|need| Way {
                    next: InodeId(was.directory),
                    until,
                    need,
                    policies: policies.clone(),
                }));
            }
            match way.next {
                InodeId::ROOT => add(claims, way.need, Some(policies)),
                _ => waiting.push(Way { next: place.parent, policies, ..way }),
            }
        }
        add(claims, need, None);
        Ok(())
    }

    async fn place(&self, directory: InodeId) -> Result<Option<Arc<Place>>> {
        if let Some(known) = self.directories.lock().get(&directory) {
            return Ok(known.clone());
        }
        let attributes = self.upkeep.attributes_of(directory).await?;
        let places = self.upkeep.places(&[directory]).await?.pop();
        let place =
            attributes.zip(places).map(|(attributes, pb::DirectoryPlaces { owner, mut was_in, .. })| {
                let parent = was_in.pop_if(|_| owner == 0).map_or(owner, |last| last.directory);
                let policies = of_storage(attributes.policies.unwrap_or_default());
                Arc::new(Place { policies, parent: InodeId(parent), was_in })
            });
        Ok(remember(&self.directories, directory, place))
    }
}

/// The policies that say how bytes are protected. Most places have the same.
fn of_storage(own: pb::Policies) -> pb::Policies {
    let tiers = pb::Tiers::of(&own).if_set();
    let retention = tiers.map(|_| pb::Retention { tiers, ..Default::default() });
    pb::Policies { span: own.span, block: own.block, stripe: own.stripe, retention, ..Default::default() }
}

fn life(entry: &pb::Entry) -> Range<Time> {
    Time(entry.created_at)..if entry.died_at == 0 { Time::MAX } else { Time(entry.died_at) }
}

fn add(claims: &mut Vec<Claim>, need: Need, policies: Option<pb::Policies>) {
    let claim = Claim { need, policies };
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
    /// The directory with this inode. Its policies are gathered from its parents.
    /// An [anchor](crate::Metadata::anchor) gets the strongest layout of all names of its file.
    pub fn directory_inode(&self, inode: InodeId) -> BoxFuture<'_, Result<Directory>> {
        Box::pin(async move {
            let mut policies = self.gather_policies(inode).await?;
            if inode.is_anchor() {
                let claims = Claims::for_writer(&Upkeep::new(self));
                policies = strongest(&self.with_defaults(policies), &claims.of_links(inode).await?);
            }
            self.directory_with(inode, policies, format!("inode {inode}"))
        })
    }
}
