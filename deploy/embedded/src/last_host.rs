//! Recovery of a surviving host whose cluster has permanently lost its other hosts. This module inspects the
//! host's metadata and lets the host continue with it alone. No services may be running in the host's folder.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use eggs_backup_core::replay::skip_command;
use eggs_consensus::{Alone, ConsensusError, Fate, GroupId, Options, Survivor};
use eggs_daemon::DataDirectory;
use eggs_daemon::directory::DirectoryError;
use eggs_proto::{StoreId, pb};
use tokio::net::TcpStream;

use crate::layout::PARTS;

/// How long a host may take to answer before it counts as gone.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// The reason why a host's data cannot be read or changed. Each message is one line.
#[derive(Debug, thiserror::Error)]
pub enum LastHostError {
    #[error("no shuckle, shard or crossdir directory found: expected the data of one host")]
    NoHost,
    #[error("it contains the data of several hosts: specify the directory of one, such as {}", .0.display())]
    Hosts(PathBuf),
    #[error("it belongs to another user: run this with `sudo -u '#{0}'`")]
    OtherOwner(u32),
    #[error("unknown host; the other hosts of the cluster are {}", known.join(", "))]
    UnknownHost { host: String, known: Vec<String> },
    #[error(
        "it is responding at {address}, so it is not lost: continuing would create two conflicting clusters. If its data is gone, stop its services first"
    )]
    NotLost { host: String, address: String },
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("{}: {error}", path.display())]
    Consensus { path: PathBuf, error: ConsensusError },
}

/// The metadata stores of a surviving host, with their data directories locked.
#[derive(Debug)]
pub struct LastHost {
    stores: Vec<SurvivingStore>,
    /// The registry's last known information about each store.
    known: BTreeMap<StoreId, pb::StoreInfo>,
}

#[derive(Debug)]
struct SurvivingStore {
    directory: DataDirectory,
    name: &'static str,
    survivors: Vec<Survivor>,
}

impl SurvivingStore {
    fn options(&self) -> Options {
        let directory = self.directory.path().to_owned();
        let store = self.directory.store();
        Options { name: self.name, directory, store, lease: false, snapshot_bytes_per_second: 0 }
    }

    fn failed(&self, error: ConsensusError) -> LastHostError {
        LastHostError::Consensus { path: self.directory.path().to_owned(), error }
    }
}

/// The outcome for this host's replicated groups if some other hosts are lost.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Fates {
    /// The number of groups that still have a majority.
    pub live: usize,
    /// The number of replicated groups that survive only on this host.
    pub alone: usize,
    /// The number of groups without a majority that also survive on the hosts in `others`.
    pub elsewhere: usize,
    pub others: BTreeSet<String>,
    /// The number of groups without a majority in which this host has no vote, or has only part of the data.
    pub no_vote: usize,
}

impl LastHost {
    /// Reads `folder`, which contains some or all of `shuckle`, `shard` and `crossdir`. Must be called within
    /// a tokio runtime.
    ///
    /// # Errors
    /// Fails if the folder is not a host's folder, is in use, belongs to another user, or cannot be read.
    pub async fn open(folder: &Path) -> Result<LastHost, LastHostError> {
        // The services would be unable to open files that another user creates here.
        let owner = folder.metadata()?.uid();
        if owner != rustix::process::geteuid().as_raw() {
            return Err(LastHostError::OtherOwner(owner));
        }
        let mut stores = Vec::new();
        for name in PARTS {
            let path = folder.join(name);
            // Skip folders that are not stores, because opening one would turn it into a store.
            if DataDirectory::peek_store(&path, name)?.is_none() {
                continue;
            }
            let mut store =
                SurvivingStore { directory: DataDirectory::open(&path, name)?, name, survivors: Vec::new() };
            store.survivors = eggs_consensus::survivors(&store.options(), None)
                .map_err(|error| LastHostError::Consensus { path, error })?;
            stores.push(store);
        }
        if stores.is_empty() {
            let first = folder.join("host-1");
            return Err(if first.is_dir() { LastHostError::Hosts(first) } else { LastHostError::NoHost });
        }
        let known = match stores.iter().find(|store| store.name == "shuckle") {
            Some(store) => {
                eggs_shuckle::last_known_stores(store.options()).await.map_err(|error| store.failed(error))?
            }
            None => Vec::new(),
        };
        Ok(LastHost { stores, known: known.into_iter().map(|info| (StoreId(info.id), info)).collect() })
    }

    /// Returns the name of the host of a metadata store, or the store's ID if the surviving host has no
    /// registry data.
    fn name(&self, store: StoreId) -> String {
        self.known.get(&store).map_or_else(|| store.to_string(), |known| known.host.clone())
    }

    /// Returns, for each host, the number of this host's replicated groups in which it has a vote. This
    /// host's own map key is `None`.
    pub fn votes(&self) -> BTreeMap<Option<String>, usize> {
        let mut votes = BTreeMap::new();
        for store in &self.stores {
            let me = store.directory.store();
            for &voter in store.survivors.iter().flat_map(|survivor| &survivor.membership.voters) {
                *votes.entry((voter != me).then(|| self.name(voter))).or_default() += 1;
            }
        }
        votes
    }

    /// Returns the total number of entries in all logs. When two hosts survive, the one with more entries is
    /// more up to date.
    pub fn entries(&self) -> u64 {
        self.stores.iter().flat_map(|store| &store.survivors).map(|survivor| survivor.index).sum()
    }

    /// Checks that each of `lost` is another host of the cluster, and does not answer. Call it before
    /// [`LastHost::go_on_alone`].
    pub async fn check_lost(&self, lost: &BTreeSet<String>) -> Result<(), LastHostError> {
        let known: Vec<String> = self.votes().into_keys().flatten().collect();
        if let Some(host) = lost.iter().find(|host| !known.is_empty() && !known.contains(host)) {
            return Err(LastHostError::UnknownHost { host: host.clone(), known });
        }
        self.answering(lost)
            .await
            .map_or(Ok(()), |(host, address)| Err(LastHostError::NotLost { host, address }))
    }

    /// Returns a supposedly lost host that still responds, with its address.
    pub async fn answering(&self, lost: &BTreeSet<String>) -> Option<(String, String)> {
        let known = self.lost_stores(lost).into_iter().filter_map(|store| self.known.get(&store));
        let asked = known.map(|pb::StoreInfo { host, address, .. }| async move {
            let connected = tokio::time::timeout(ANSWER_MAX, TcpStream::connect(address)).await;
            matches!(connected, Ok(Ok(_))).then(|| (host.clone(), address.clone()))
        });
        futures_util::future::join_all(asked).await.into_iter().flatten().next()
    }

    /// Returns the stores on the hosts in `lost`, which are named as in [`LastHost::votes`].
    fn lost_stores(&self, lost: &BTreeSet<String>) -> BTreeSet<StoreId> {
        let survivors = self.stores.iter().flat_map(|store| &store.survivors);
        let members = survivors.flat_map(|survivor| survivor.membership.members());
        let mine: BTreeSet<StoreId> = self.stores.iter().map(|store| store.directory.store()).collect();
        members.filter(|member| !mine.contains(member) && lost.contains(&self.name(*member))).collect()
    }

    pub fn fates(&self, lost: &BTreeSet<String>) -> Fates {
        let lost = self.lost_stores(lost);
        let mut fates = Fates::default();
        for store in &self.stores {
            for survivor in &store.survivors {
                match survivor.fate(store.directory.store(), &lost) {
                    Fate::Lives => fates.live += 1,
                    Fate::Alone => fates.alone += 1,
                    Fate::NoVote => fates.no_vote += 1,
                    Fate::Others(others) => {
                        fates.elsewhere += 1;
                        fates.others.extend(others.into_iter().map(|other| self.name(other)));
                    }
                }
            }
        }
        fates
    }

    /// Durably reconfigures the replicated groups that survive only on this host, so that they continue
    /// without the lost hosts. If this fails midway, it can be called again.
    ///
    /// # Errors
    /// Fails if something cannot be written.
    pub fn go_on_alone(self, lost: &BTreeSet<String>) -> Result<(), LastHostError> {
        let lost = self.lost_stores(lost);
        for store in &self.stores {
            let alone = Alone { lost: &lost, command: first_command };
            eggs_consensus::survivors(&store.options(), Some(&alone)).map_err(|error| store.failed(error))?;
        }
        Ok(())
    }
}

/// Returns the first command for a recovered replicated group, which skips a range of IDs. Other parts of the
/// cluster may know IDs that the group issued but has since lost.
fn first_command(group: GroupId) -> Option<Bytes> {
    if group == GroupId::SHUCKLE { Some(eggs_shuckle_core::skip_command(0)) } else { skip_command(group, 0) }
}
