//! What keeps dead entries: snapshots, and the policies of the places where directories are and were. The rules are those of the
//! collector itself (`janitor/core`).

use std::collections::BTreeSet;
use std::sync::Mutex;

use eggs_janitor_core::places::{Places, Rule};
use eggs_janitor_core::ways::Ways;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;

use crate::cluster::connection::lock;
use crate::error::Result;
use crate::types::Death;
use crate::upkeep::Upkeep;

/// All snapshots as of one reading, and the directories that were asked for since.
#[derive(Debug, Default)]
pub struct Keepers {
    pins: Vec<pb::Pin>,
    read_at: Time,
    places: Mutex<Places>,
    ways: OnceCell<Ways>,
}

impl Keepers {
    pub(crate) fn new(pins: pb::ListPinsReply) -> Keepers {
        Keepers { pins: pins.pins, read_at: Time(pins.read_at), ..Keepers::default() }
    }

    /// All snapshots, by directory and name.
    pub fn pins(&self) -> &[pb::Pin] {
        &self.pins
    }

    /// When the snapshots were read.
    pub fn read_at(&self) -> Time {
        self.read_at
    }

    /// What a removal says of the snapshots, so that their instants stay readable.
    pub(crate) fn removal(&self) -> Option<pb::Removal> {
        // Many snapshots have the same instant.
        let instants: BTreeSet<u64> = self.pins.iter().map(|pin| pin.instant).collect();
        let pinned: Vec<u64> = instants.into_iter().collect();
        (!pinned.is_empty()).then(|| pb::Removal { pinned, ..pb::Removal::default() })
    }

    /// The rule for the dead entries of a directory. `grace_ns` is how long everything is kept after its death.
    pub async fn rule(&self, upkeep: &Upkeep, directory: InodeId, grace_ns: u64) -> Result<Rule> {
        loop {
            let missing = {
                let places = lock(&self.places);
                let missing = places.missing(directory);
                if missing.is_empty() {
                    return Ok(places.rule(directory, &self.pins, grace_ns));
                }
                missing
            };
            let answer = upkeep.places(&missing).await?;
            lock(&self.places).learn(&missing, answer);
        }
    }

    /// The ways from the root to all snapshots. The first call asks the shards for them.
    pub fn ways<'a>(&'a self, upkeep: &'a Upkeep) -> BoxFuture<'a, Result<&'a Ways>> {
        Box::pin(self.ways.get_or_try_init(move || async move {
            let mut ways = Ways::new(&self.pins);
            loop {
                let missing = ways.missing();
                if missing.is_empty() {
                    return Ok(ways);
                }
                ways.learn(&upkeep.places(&missing).await?);
            }
        }))
    }

    /// The snapshot that is reached through a dead entry (GC-9).
    pub fn pin_behind<'a>(
        &'a self,
        upkeep: &'a Upkeep,
        entry: &'a pb::Entry,
    ) -> BoxFuture<'a, Result<Option<&'a pb::Pin>>> {
        Box::pin(async move {
            let target = InodeId(entry.target);
            if !target.is_directory() && !target.is_symlink() {
                return Ok(None);
            }
            if let Some(pin) = self.ways(upkeep).await?.pin(entry) {
                return Ok(Some(pin));
            }
            // The path under which a snapshot was made is another way if it leads through a link.
            for pin in self.pins.iter().filter(|pin| (entry.created_at..entry.died_at).contains(&pin.instant))
            {
                for path in paths_to(&pin.path, &entry.name) {
                    match upkeep.client.at(Time(pin.instant)).resolve(path).await {
                        Ok(inode) if inode == target => return Ok(Some(pin)),
                        Err(error) if error.refusal().is_none() => return Err(error),
                        _ => {}
                    }
                }
            }
            Ok(None)
        })
    }

    /// The snapshot that needs a dead entry, or one that the inode had before it was moved. The last name owns the inode, and the names
    /// between lead from there to the one that the snapshot has.
    pub(crate) async fn pin(&self, upkeep: &Upkeep, death: &Death) -> Result<Option<pb::Pin>> {
        if self.pins.is_empty() {
            return Ok(None);
        }
        let entry = pb::Entry {
            name: death.name.clone(),
            target: death.target.0,
            created_at: death.created_at.0,
            died_at: death.died_at.0,
            owned: death.owned,
            ..pb::Entry::default()
        };
        let pin = self.pin_of_name(upkeep, death.directory, &entry).await?;
        if pin.is_some() || self.pins.iter().all(|pin| pin.instant >= entry.created_at) {
            return Ok(pin);
        }
        let mut newer = upkeep.dead_entry(death.directory, &death.name, death.died_at, death.target).await?;
        while let Some(entry) = newer {
            let Some((directory, older)) = upkeep.older_entry(&entry).await? else { break };
            if let Some(pin) = self.pin_of_name(upkeep, directory, &older).await? {
                return Ok(Some(pin));
            }
            newer = Some(older);
        }
        Ok(None)
    }

    /// The snapshot that has a dead entry, or is reached through it.
    async fn pin_of_name(
        &self,
        upkeep: &Upkeep,
        directory: InodeId,
        entry: &pb::Entry,
    ) -> Result<Option<pb::Pin>> {
        match self.rule(upkeep, directory, 0).await?.pin(Time(entry.created_at), Time(entry.died_at)) {
            Some(pin) => Ok(Some(pin.clone())),
            None => Ok(self.pin_behind(upkeep, entry).await?.cloned()),
        }
    }
}

/// The beginnings of an absolute path that end with a name.
fn paths_to<'a>(path: &'a str, name: &[u8]) -> Vec<&'a str> {
    let above = path.match_indices('/').map(|(slash, _)| &path[..slash]);
    let ends_with_it = |path: &&str| path.rsplit('/').next().is_some_and(|last| last.as_bytes() == name);
    above.chain([path]).filter(|path| path.starts_with('/')).filter(ends_with_it).collect()
}
