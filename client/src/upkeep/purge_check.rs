//! Determines which entries a purge must spare. A client that can see everything runs this check itself, and
//! the registry runs it for users with grants (GC-13).

use std::collections::btree_map::Entry as Slot;
use std::collections::{BTreeMap, BTreeSet};

use eggs_client_core::needs::{DeadName, Destroyer, Need, SpareReason, Version, is_replaced};
use eggs_proto::access::{Role, granted};
use eggs_proto::lineage::Lineage;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::sync::Mutex;

use crate::error::{Refusal, Result, if_found};
use crate::internal::Internal;
use crate::upkeep::{Keepers, Upkeep};

/// Maximum number of entries whose facts are gathered concurrently.
const CHECKED_AT_ONCE: usize = 16;

/// A cache of the commands that remove snapshots, keyed by directory and name. Building a command costs a
/// lookup, and one snapshot keeps many entries.
type Commands = Mutex<BTreeMap<(u64, String), String>>;

/// A cache of the current and former parents of directories. The entries of one directory share the same
/// ancestors.
type Places = Mutex<BTreeMap<InodeId, pb::DirectoryPlaces>>;

/// The context for checking which entries of a purge are still needed.
pub(crate) struct PurgeCheck<'a> {
    pub upkeep: &'a Upkeep,
    pub keepers: &'a Keepers,
    /// Number of hard links that the purge covers, as in [`pb::CheckPurge`].
    pub links: u32,
    /// The top directory of the purge, as in [`crate::Client::purge_within`].
    pub top: Option<InodeId>,
    /// The grants of the purging user, if the check runs on that user's behalf.
    pub grants: Option<&'a [pb::Grant]>,
    /// The snapshots that the reply may name.
    pub visible: &'a [pb::Pin],
}

impl Upkeep {
    /// Checks a purge on behalf of a user with grants, against the current snapshots. The reply names only
    /// the `visible` snapshots.
    pub fn check_purge<'a>(
        &'a self,
        op: &'a pb::CheckPurge,
        visible: &'a [pb::Pin],
    ) -> BoxFuture<'a, Result<pb::PurgeCheck>> {
        Box::pin(async move {
            let until = op.entries.iter().map(|entry| Time(entry.died_at)).max().unwrap_or_default();
            let keepers = self.client.read_keepers(until).await?;
            let links = op.links;
            let grants = Some(&op.grants[..]);
            let check = PurgeCheck { upkeep: self, keepers: &keepers, links, top: None, grants, visible };
            let spared = check.run(&op.entries).await?;
            let pinned = keepers.removal().unwrap_or_default().pinned;
            Ok(pb::PurgeCheck { spared, pinned, ..pb::PurgeCheck::default() })
        })
    }

    /// Checks a purge on behalf of a cluster admin, who may override every snapshot in `all` except the
    /// locked ones (BK-7).
    pub fn check_locks<'a>(
        &'a self,
        entries: &'a [pb::DeadEntry],
        mut all: pb::ListPinsReply,
    ) -> BoxFuture<'a, Result<pb::PurgeCheck>> {
        Box::pin(async move {
            let instants = all.pins.iter().map(|pin| pin.instant).collect::<BTreeSet<_>>();
            all.pins.retain(pb::Pin::is_locked);
            let keepers = &Keepers::new(all);
            let visible = keepers.pins();
            let check =
                PurgeCheck { upkeep: self, keepers, links: u32::MAX, top: None, grants: None, visible };
            let spared = check.run(entries).await?;
            Ok(pb::PurgeCheck { spared, pinned: Vec::from_iter(instants), ..pb::PurgeCheck::default() })
        })
    }
}

impl PurgeCheck<'_> {
    /// Returns the entries that must not be purged, and those that do not exist.
    pub async fn run(&self, entries: &[pb::DeadEntry]) -> Result<Vec<pb::Spared>> {
        let mut directories = BTreeMap::<InodeId, Vec<&pb::DeadEntry>>::new();
        for entry in entries {
            directories.entry(InodeId(entry.directory)).or_default().push(entry);
        }
        let mut spared = Vec::new();
        let commands = Commands::default();
        let places = Places::default();
        for (directory, asked) in directories {
            // Directories that the user may not read appear to have no entries.
            let listed = if directory.is_directory() && self.role_in(directory).await? >= Role::Reader {
                self.list(directory, &asked).await?
            } else {
                Vec::new()
            };
            let other_links = self.other_links(directory, &listed).await?;
            let mut inodes = BTreeMap::<u64, Vec<&pb::Entry>>::new();
            for asked in asked {
                match listed.iter().find(|entry| is_same(entry, asked)) {
                    Some(entry) => inodes.entry(entry.target).or_default().push(entry),
                    None => spared.push(pb::Spared { entry: Some(asked.clone()), ..pb::Spared::default() }),
                }
            }
            let checks: Vec<_> = inodes
                .into_values()
                .map(|names| self.check(directory, names, other_links, &commands, &places))
                .collect();
            let checked: Vec<_> = stream::iter(checks).buffered(CHECKED_AT_ONCE).try_collect().await?;
            spared.extend(checked.into_iter().flatten());
        }
        Ok(spared)
    }

    /// Returns the entries that must not be purged because `publish` replaced them outside the purged tree.
    /// The client checks this, because the registry does not know the path of a purge.
    pub async fn replaced(&self, entries: &[pb::DeadEntry]) -> Result<Vec<pb::Spared>> {
        let mut replaced = Vec::new();
        for asked in entries.chunk_by(|one, next| one.directory == next.directory) {
            let listed = self.list(InodeId(asked[0].directory), &Vec::from_iter(asked)).await?;
            let is_meant = |asked: &&pb::DeadEntry| {
                listed.iter().any(|entry| is_replaced(entry) && is_same(entry, asked))
            };
            replaced.extend(asked.iter().filter(is_meant).cloned());
        }
        let mut spared = self.run(&replaced).await?;
        spared.retain(|spared| spared.need == Need::OldName.name());
        Ok(spared)
    }

    /// Reads the requested entries of one directory. Consecutive entries share a request. An entry without a
    /// deletion time is a live entry.
    async fn list(&self, directory: InodeId, asked: &[&pb::DeadEntry]) -> Result<Vec<pb::Entry>> {
        let mut left: BTreeSet<_> = asked.iter().map(|entry| (entry.name.clone(), entry.died_at)).collect();
        let mut found = Vec::new();
        while let Some(first) = left.first().cloned() {
            let page = if first.1 == 0 {
                let list = pb::List {
                    directory: directory.0,
                    prefix: first.0.clone(),
                    limit: 1,
                    ..pb::List::default()
                };
                let reply = self.upkeep.client.shared.ask_about(directory, list).await;
                if_found(reply)?.unwrap_or_default().entries
            } else {
                let mut entries = self.upkeep.dead_entries(directory).starting_at(&first.0, first.1);
                let page = entries.next_page(u32::try_from(left.len()).unwrap_or(u32::MAX)).await;
                if_found(page)?.flatten().unwrap_or_default()
            };
            found.extend(page.into_iter().filter(|entry| left.remove(&(entry.name.clone(), entry.died_at))));
            left.remove(&first);
        }
        Ok(found)
    }

    /// Returns how many hard links outside the purge point to the versions in `directory`.
    async fn other_links(&self, directory: InodeId, listed: &[pb::Entry]) -> Result<u32> {
        let client = &self.upkeep.client;
        let versions = if directory.is_anchor() { listed } else { &[] };
        for version in versions {
            // Stat at an explicit instant, so that the file's link count includes deleted links.
            let stat = pb::Stat { inode: version.target, at: client.now().0 };
            let reply = if_found(client.shared.ask_about(InodeId(version.target), stat).await)?;
            if let Some(linked) = reply.and_then(|reply| reply.attributes?.linked) {
                return Ok(linked.names.saturating_sub(self.links));
            }
        }
        Ok(0)
    }

    /// Checks entries of one inode. The newest entry is checked first, so that the older names are read only
    /// once.
    async fn check(
        &self,
        directory: InodeId,
        mut entries: Vec<&pb::Entry>,
        other_links: u32,
        commands: &Commands,
        places: &Places,
    ) -> Result<Vec<pb::Spared>> {
        entries.sort_by_key(|entry| entry.died_at);
        let mut spared = Vec::new();
        let mut older: Vec<DeadName> = Vec::new();
        while let Some(entry) = entries.pop() {
            older = match older
                .iter()
                .position(|name| name.directory == directory && is_same(entry, &name.entry))
            {
                Some(index) => older.split_off(index + 1),
                None => self.older_names(directory, entry).await?,
            };
            let mut version = self.keepers.version(self.upkeep, directory, entry, older).await?;
            version.other_links = other_links;
            self.locate_published(&mut version).await?;
            self.locate_keys(&mut version, entry, places).await?;
            let client = &self.upkeep.client;
            if let Some(reason) =
                version.spared_from(Destroyer::Purge, client.now(), Internal(client).lock_date())
            {
                let need = reason.need().name().to_owned();
                let message = self.message(&version, &reason, commands).await;
                spared.push(pb::Spared { entry: Some(version.name.entry), need, message });
            }
            older = version.older;
        }
        Ok(spared)
    }

    /// Returns the former names of an entry, or nothing if none of them could prevent this user from purging
    /// it.
    async fn older_names(&self, directory: InodeId, entry: &pb::Entry) -> Result<Vec<DeadName>> {
        let has_older_pin = self.keepers.pins().iter().any(|pin| pin.instant < entry.created_at);
        if self.grants.is_none() && self.subtree().is_none() && !has_older_pin && !is_replaced(entry) {
            return Ok(Vec::new());
        }
        let mut names = self.keepers.older_names(self.upkeep, entry).await?;
        let mut covered = BTreeMap::from([(directory, true)]);
        for older in &mut names {
            older.is_covered = match covered.entry(older.directory) {
                Slot::Occupied(known) => *known.get(),
                Slot::Vacant(unknown) => *unknown.insert(self.covers(older.directory).await?),
            };
        }
        Ok(names)
    }

    /// Adds the facts about the location at which `publish` replaced a version, if it did.
    async fn locate_published(&self, version: &mut Version) -> Result<()> {
        let Some(index) = version.published_name() else { return Ok(()) };
        let published = &mut version.older[index];
        if !version.name.owned && self.is_purged(InodeId(published.entry.target)).await? {
            // The target was purged, so its former names no longer point to anything.
            published.kept_until = None;
        } else if let Some(top) = self.top {
            // A purged directory does not count as outside the purged tree, because this same purge may have
            // just removed it.
            published.is_outside = !self.is_within(published.directory, top).await?
                && !self.is_purged(published.directory).await?;
        }
        Ok(())
    }

    /// Returns the top of the purge, if it covers a subtree rather than the whole filesystem.
    fn subtree(&self) -> Option<InodeId> {
        self.top.filter(|&top| !top.is_null() && top != InodeId::ROOT)
    }

    /// Adds to `version` the facts about the S3 keys under which the entry's file is a version.
    async fn locate_keys(&self, version: &mut Version, entry: &pb::Entry, places: &Places) -> Result<()> {
        let directory = version.name.directory;
        let Some(top) = self.subtree().filter(|_| !directory.is_anchor()) else { return Ok(()) };
        let rule = self.keepers.rule(self.upkeep, directory, 0).await?;
        let judged = DeadName::new(directory, entry, &rule, None, 0, self.upkeep.client.now());
        version.name.version_since = judged.version_since;
        for name in [&mut version.name].into_iter().chain(&mut version.older) {
            name.is_outside |= self.is_key_outside(name, top, places).await?;
        }
        Ok(())
    }

    /// Returns whether a name became a version at a path outside the purged tree. A directory with its own
    /// `versioning` takes its S3 keys along when it moves.
    async fn is_key_outside(&self, name: &DeadName, top: InodeId, places: &Places) -> Result<bool> {
        let Some(since) = name.version_since else { return Ok(false) };
        let mut places = places.lock().await;
        let mut lineage = Lineage::of(name.directory);
        let mut has_key = false;
        while let Some(here) = lineage.missing().filter(|&here| here != top) {
            let place = match places.entry(here) {
                Slot::Occupied(known) => known.into_mut(),
                Slot::Vacant(unknown) => {
                    unknown.insert(self.upkeep.places(&[here]).await?.pop().unwrap_or_default())
                }
            };
            has_key |= place.retention.as_ref().is_some_and(|own| own.versioning.is_some());
            lineage.add(if has_key { place.last_parent() } else { place.parent_at(since) });
        }
        Ok(has_key && lineage.is_within(top) == Some(false))
    }

    async fn is_purged(&self, inode: InodeId) -> Result<bool> {
        match self.upkeep.attributes_of(inode).await {
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => Ok(false),
            found => Ok(found?.is_none()),
        }
    }

    /// Returns whether a purge of `top` visits the living or deleted `directory`.
    async fn is_within(&self, directory: InodeId, top: InodeId) -> Result<bool> {
        let mut lineage = Lineage::of(directory);
        while let Some(here) = lineage.missing_below(top) {
            lineage.add(self.upkeep.places(&[here]).await?.pop().unwrap_or_default().last_parent());
        }
        Ok(lineage.is_within(top) == Some(true))
    }

    /// Returns whether the user may purge in a directory. The same purge may have removed the directory just
    /// now.
    async fn covers(&self, directory: InodeId) -> Result<bool> {
        Ok(self.role_in(directory).await? >= Role::Admin
            || self.upkeep.attributes_of(directory).await?.is_none())
    }

    async fn role_in(&self, directory: InodeId) -> Result<Role> {
        let Some(grants) = self.grants else { return Ok(Role::Admin) };
        let found = self.upkeep.attributes_of(directory).await?;
        Ok(granted(grants, &found.unwrap_or_default().areas))
    }

    /// Returns the directory argument of `snapshot rm` for a snapshot: its path, or its inode if the path
    /// could refer to another directory.
    async fn directory_of(&self, pin: &pb::Pin) -> String {
        let inode = InodeId(pin.directory);
        let is_namesake = |other: &pb::Pin| {
            other.name == pin.name && other.path == pin.path && other.directory != pin.directory
        };
        // A snapshot created by a policy has no path, and a path with escapes cannot be typed as it is
        // stored.
        if pin.path.is_empty() || pin.path.contains('\\') || self.visible.iter().any(is_namesake) {
            return inode.to_string();
        }
        match if_found(self.upkeep.client.resolve(&pin.path).await) {
            Ok(there) if there.is_none_or(|there| there == inode) => pin.path.clone(),
            _ => inode.to_string(),
        }
    }

    async fn message(&self, version: &Version, reason: &SpareReason, commands: &Commands) -> String {
        let published = version.published_name().map(|index| &version.older[index]);
        let message = match reason {
            SpareReason::Snapshot(pin) if pin.is_locked() => {
                let which = if self.visible.contains(pin) {
                    format!("the snapshot {}", pin.name)
                } else {
                    "a snapshot".to_owned()
                };
                return format!("{which} keeps it, and is locked until {}", pin.lock_ends());
            }
            SpareReason::Snapshot(pin) if self.visible.contains(pin) => {
                let mut commands = commands.lock().await;
                let command = match commands.entry((pin.directory, pin.name.clone())) {
                    Slot::Occupied(known) => known.into_mut(),
                    Slot::Vacant(unknown) => {
                        unknown.insert(command(&pin.name, &self.directory_of(pin).await))
                    }
                };
                return format!("the snapshot {} keeps it; `{command}` removes the snapshot", pin.name);
            }
            SpareReason::Snapshot(_) => {
                "a snapshot keeps it; an admin of the cluster can remove the snapshot"
            }
            SpareReason::Retention(_) => "retention keeps it",
            SpareReason::OldName(..) if published.is_some_and(|published| published.is_covered) => {
                "`publish` has replaced it, and the retention policy of its former location keeps it; to remove it anyway, purge the path that ends with .replaced-by-publish"
            }
            SpareReason::OldName(..) if version.key_outside().is_some() => {
                "it was moved here, and is still a version of its former key; purge it by name, or purge a directory that contains both locations"
            }
            SpareReason::OldName(..) => {
                "the retention policy of its former path keeps it; an admin of both directories can purge it"
            }
            SpareReason::HardLink => {
                "another hard link keeps this version; purge a directory that contains all its hard links"
            }
            SpareReason::InUse(_) => "a program has it open",
            SpareReason::ObjectLock(state) => {
                let lock = state.lock_text(Internal(&self.upkeep.client).lock_date());
                return lock.unwrap_or_else(|| "the file was locked until just now".to_owned());
            }
        };
        message.to_owned()
    }
}

fn is_same(entry: &pb::Entry, asked: &pb::DeadEntry) -> bool {
    entry.died_at == asked.died_at && entry.target == asked.target && entry.name == asked.name
}

/// Returns the shell command that removes a snapshot.
fn command(name: &str, directory: &str) -> String {
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "._-+,:@%/".contains(letter);
    let quoted = |word: &str| {
        if word.chars().all(plain) { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
    };
    format!("eggsctl snapshot rm {} {}", quoted(name), quoted(directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_rm_command_is_shell_quoted() {
        for (name, shown) in [("daily-2026-12-22", "daily-2026-12-22"), ("it's old", r"'it'\''s old'")] {
            assert_eq!(command(name, "/a b"), format!("eggsctl snapshot rm {shown} '/a b'"));
        }
    }
}
