//! The policies that control how long files and their versions last: `versioning`, `noncurrent`, `expire` and
//! `object-lock`.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::VersioningChange;
use eggs_proto::pb::write_op::Op;
use eggs_proto::retention::{self, ALL_TIME, Lifetime};
use eggs_proto::{InodeId, pb};

use crate::Client;
use crate::error::{ClientError, Result};

/// The argument of [`Client::set_lifetimes`]. Policies that it does not mention stay unchanged.
#[derive(Debug, Clone, Default, PartialEq)]
#[must_use]
pub struct LifetimeChange {
    versioning: VersioningChange,
    /// The new value of each policy, in nanoseconds. `None` unsets the policy.
    words: BTreeMap<Lifetime, Option<u64>>,
    at_once: bool,
}

impl LifetimeChange {
    pub fn new() -> LifetimeChange {
        LifetimeChange::default()
    }

    pub fn versioning(self, versioning: VersioningChange) -> LifetimeChange {
        LifetimeChange { versioning, ..self }
    }

    /// Sets a lifetime policy. [`Duration::MAX`] means `noncurrent=all` or `expire=never`, and zero means
    /// `object-lock=on`. An object lock also turns versioning on.
    pub fn set(mut self, word: Lifetime, time: Duration) -> LifetimeChange {
        self.words.insert(word, Some(u64::try_from(time.as_nanos()).unwrap_or(ALL_TIME)));
        self
    }

    /// Unsets a lifetime policy, so that the directory inherits it again.
    pub fn unset(mut self, word: Lifetime) -> LifetimeChange {
        self.words.insert(word, None);
        self
    }

    /// Makes a policy that keeps less than before take effect immediately, instead of a day later.
    pub fn at_once(self, at_once: bool) -> LifetimeChange {
        LifetimeChange { at_once, ..self }
    }

    fn to_wire(&self, directory: InodeId) -> pb::SetRetention {
        let mut set = pb::Kept::default();
        self.words.iter().for_each(|(word, ns)| word.put(&mut set, *ns));
        let unset = self.words.iter().filter(|(_, ns)| ns.is_none());
        pb::SetRetention {
            directory: directory.0,
            set: Some(set),
            unset: unset.map(|(word, _)| *word as u32).collect(),
            now: self.at_once,
            versioning: self.versioning.into(),
            versioning_changes: Vec::new(),
            durable: None,
        }
    }
}

impl Client {
    /// Changes `versioning`, `noncurrent`, `expire` and `object-lock` of a directory in one step. Requires an
    /// admin of the directory.
    pub async fn set_lifetimes(&self, path: impl AsRef<[u8]>, change: &LifetimeChange) -> Result<()> {
        let what = String::from_utf8_lossy(path.as_ref()).into_owned();
        let directory = self.directory(path).await?;
        // Check for an inherited `object-lock` here, because the shard sees only the directory's own policy.
        let has_object_lock = Lifetime::ObjectLock.in_policies(directory.policies()).is_some();
        let names_object_lock = change.words.contains_key(&Lifetime::ObjectLock);
        if change.versioning == VersioningChange::Suspend && has_object_lock && !names_object_lock {
            return Err(ClientError::Invalid(format!(
                "{what}: {}",
                eggs_proto::versions::LOCK_NEEDS_VERSIONING
            )));
        }
        self.set_lifetimes_inode(directory.inode(), change).await.map_err(|error| error.on(what))
    }

    /// Like [`Client::set_lifetimes`], but does not check for an inherited `object-lock`.
    pub async fn set_lifetimes_inode(&self, directory: InodeId, change: &LifetimeChange) -> Result<()> {
        let op = change.to_wire(directory);
        let set = op.set.unwrap_or_default();
        retention::validate(&set).map_err(ClientError::Invalid)?;
        if self.cluster_map().await?.level < LEVEL_0_4_0 {
            let why = "versioning, expiry and object locks cannot be used until all hosts are upgraded";
            return Err(ClientError::Invalid(why.to_owned()));
        }
        self.change(directory, Op::SetRetention(op)).await
    }
}
