//! Keys: small values in a directory, with lifetimes, conditions and watches.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::lease::{LEASE, VALUE_BYTES_MAX};
use eggs_proto::pb;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use futures_util::future::BoxFuture;

use crate::connection::lease::{Lease, lifetime_ms};
use crate::error::{ClientError, Refusal, Result};
use crate::locks::Guard;
use crate::names::by_path::done_at;
use crate::{Client, Directory};

/// A handle to a key that may not exist ([`Client::key`]), with options for changing it.
#[derive(Debug, Clone)]
#[must_use]
pub struct Key {
    directory: Directory,
    name: Bytes,
    expected: Option<u64>,
    lifetime: Option<Duration>,
}

/// A key as it was read.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyValue {
    pub name: Bytes,
    pub value: Bytes,
    /// The key's version number. Every put gives the key a higher number, even after it was removed.
    pub number: u64,
    /// The lifetime that the key was put with, not the remaining time.
    pub lifetime: Option<Duration>,
}

/// A change that a [`KeyWatch`] has observed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyChange {
    Put(KeyValue),
    /// The key of this name was removed, or has expired.
    Removed(Bytes),
}

/// Watches one key or all keys of a directory. Keys have no history, so the watch may see only the last of
/// several changes in quick succession.
#[derive(Debug)]
pub struct KeyWatch {
    directory: Directory,
    /// The name of the watched key, or empty to watch all keys.
    name: Bytes,
    seen: Option<u64>,
    numbers: BTreeMap<Bytes, u64>,
}

/// # Keys
impl Client {
    /// The key at a path, whose directory must exist. A key holds up to 4 KiB. It is not a file, and a file
    /// may have the same name.
    ///
    /// ```no_run
    /// # async fn example(client: eggs_client::Client) -> eggs_client::Result<()> {
    /// // The key is there while this process lives.
    /// let present = client.key("/workers/ada").await?.if_absent().hold("10.0.0.7:80").await?;
    /// let mut workers = client.directory("/workers").await?.watch_keys();
    /// while present.is_held() {
    ///     println!("{:?}", workers.changes().await?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn key(&self, path: impl AsRef<[u8]>) -> Result<Key> {
        let (directory, name) = self.parent_of(path.as_ref()).await?;
        directory.key(name)
    }
}

/// # Keys
impl Directory {
    /// Returns a handle to the key with this name, without sending a request.
    pub fn key(&self, name: impl AsRef<[u8]>) -> Result<Key> {
        Ok(Key {
            directory: self.clone(),
            name: self.checked(name.as_ref())?.0,
            expected: None,
            lifetime: None,
        })
    }

    /// All keys, in the order of their names.
    pub async fn keys(&self) -> Result<Vec<KeyValue>> {
        Ok(self.read_keys(Bytes::new()).await?.0)
    }

    /// Watches all keys.
    pub fn watch_keys(&self) -> KeyWatch {
        KeyWatch { directory: self.clone(), name: Bytes::new(), seen: None, numbers: BTreeMap::new() }
    }

    /// Reads one key, or all keys if `name` is empty. Also returns the version of the first page.
    fn read_keys(&self, name: Bytes) -> BoxFuture<'_, Result<(Vec<KeyValue>, u64)>> {
        Box::pin(async move {
            self.client.need_leases(&self.text).await?;
            let mut keys = Vec::<KeyValue>::new();
            let mut first = None;
            loop {
                let after_name = keys.last().map(|key| key.name.clone()).unwrap_or_default();
                let op = pb::ListKeys { directory: self.inode.0, name: name.clone(), after_name };
                let page = self
                    .client
                    .shared
                    .ask_about(self.inode, op)
                    .await
                    .map_err(|error| error.on(&self.text))?;
                let version = *first.get_or_insert(page.version);
                let is_last = !page.more || page.keys.is_empty();
                keys.extend(page.keys.into_iter().map(
                    |pb::NamedKey { name, value, number, lifetime_ms }| {
                        let lifetime = (lifetime_ms != 0).then(|| Duration::from_millis(lifetime_ms.into()));
                        KeyValue { name, value, number, lifetime }
                    },
                ));
                if is_last {
                    return Ok((keys, version));
                }
            }
        })
    }
}

impl Key {
    /// Changes the key only if it has this version number. Otherwise the refusal is `Changed`.
    pub fn if_number(self, number: u64) -> Key {
        Key { expected: Some(number), ..self }
    }

    /// Stores the key only if it does not exist yet. Otherwise the refusal is `Exists`.
    pub fn if_absent(self) -> Key {
        self.if_number(0)
    }

    /// Makes the key expire after this time, which must be between a second and a week. The key never expires
    /// early, but the timer restarts when its shard gets a new leader. By default, [`put`](Self::put) keeps
    /// the key forever, and [`hold`](Self::hold) uses 30 s.
    pub fn lifetime(self, lifetime: Duration) -> Key {
        Key { lifetime: Some(lifetime), ..self }
    }

    /// Reads the key, if there is one.
    pub async fn get(&self) -> Result<Option<KeyValue>> {
        Ok(self.directory.read_keys(self.name.clone()).await?.0.pop())
    }

    /// Sets the value, and returns the key's new version number.
    pub async fn put(&self, value: impl Into<Bytes>) -> Result<u64> {
        self.change(self.putting(value.into(), self.lifetime)?).await
    }

    /// Sets the value, and renews the key until the guard is dropped, which removes the key. If the key is
    /// replaced or removed in the meantime, the guard reports that it is lost.
    pub fn hold(&self, value: impl Into<Bytes>) -> BoxFuture<'_, Result<Guard>> {
        self.hold_bytes(value.into())
    }

    /// Removes the key. If there is none, the refusal is `NotFound`.
    pub async fn remove(&self) -> Result<()> {
        let op = pb::RemoveKey {
            directory: self.directory.inode.0,
            name: self.name.clone(),
            expected: self.expected,
        };
        self.change(Op::RemoveKey(op)).await.map(drop)
    }

    /// Watches the key.
    pub fn watch(&self) -> KeyWatch {
        KeyWatch { name: self.name.clone(), ..self.directory.watch_keys() }
    }

    fn hold_bytes(&self, value: Bytes) -> BoxFuture<'_, Result<Guard>> {
        Box::pin(async move {
            let client = &self.directory.client;
            let lifetime = self.lifetime.unwrap_or(LEASE);
            let op = self.putting(value, Some(lifetime))?;
            client.need_leases(&self.what()).await?;
            let lease = Lease::take(&client.shared, self.directory.inode.shard(), lifetime, op).await;
            let lease = lease.map_err(|error| self.reworded(error))?;
            let number = lease.id();
            Guard::new(client, lease, number, None, self.what()).await
        })
    }

    fn putting(&self, value: Bytes, lifetime: Option<Duration>) -> Result<Op> {
        if value.len() > VALUE_BYTES_MAX {
            let reason = format!("a key's value cannot exceed {VALUE_BYTES_MAX} bytes");
            return Err(ClientError::refused(Refusal::TooLarge, reason, self.what()));
        }
        let directory = self.directory.inode.0;
        let name = self.name.clone();
        let expected = self.expected;
        let lifetime_ms = lifetime.map_or(Ok(0), lifetime_ms)?;
        Ok(Op::PutKey(pb::PutKey { directory, name, value, expected, lifetime_ms }))
    }

    /// Applies a change to the key, and returns the instant of the change.
    fn change(&self, op: Op) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let client = &self.directory.client;
            let what = self.what();
            client.need_leases(&what).await?;
            match client.shared.write_one(self.directory.inode, op).await? {
                pb::WriteResult { result: Some(Written::Lease(_)), time } => Ok(time),
                written => done_at(written, &what).map(|at| at.0).map_err(|error| self.reworded(error)),
            }
        })
    }

    fn what(&self) -> String {
        self.directory.what(&self.name)
    }

    /// Rewords a shard's refusal, whose message refers to files, so that it refers to keys.
    fn reworded(&self, error: ClientError) -> ClientError {
        match error.refusal() {
            Some(kind @ Refusal::Exists) => ClientError::refused(kind, "key exists", self.what()),
            Some(kind @ Refusal::NotFound) => ClientError::refused(kind, "no such key", self.what()),
            _ => error.on(self.what()),
        }
    }
}

impl KeyWatch {
    /// Returns the existing keys on the first call. Each later call waits for changes. If a call fails or is
    /// cancelled, the next call misses nothing.
    ///
    /// # Errors
    /// `NotFound`: the directory was removed.
    pub fn changes(&mut self) -> BoxFuture<'_, Result<Vec<KeyChange>>> {
        Box::pin(async move {
            loop {
                let (keys, version) = self.next_keys().await?;
                let numbers = keys.iter().map(|key| (key.name.clone(), key.number)).collect();
                let mut before = std::mem::replace(&mut self.numbers, numbers);
                let put = keys.into_iter().filter(|key| before.remove(&key.name) != Some(key.number));
                let mut changes: Vec<KeyChange> = put.map(KeyChange::Put).collect();
                changes.extend(before.into_keys().map(KeyChange::Removed));
                if self.seen.replace(version).is_none() || !changes.is_empty() {
                    return Ok(changes);
                }
            }
        })
    }

    /// Waits for a change and reads the keys. Missing keys may have moved to a directory that has replaced
    /// this one, in which case the watch follows them.
    async fn next_keys(&mut self) -> Result<(Vec<KeyValue>, u64)> {
        let mut read = match self.wait().await {
            Ok(()) => self.directory.read_keys(self.name.clone()).await,
            Err(error) => Err(error),
        };
        let has_lost_keys = match &read {
            Ok((keys, _)) => {
                keys.iter().filter(|key| self.numbers.contains_key(&key.name)).count() < self.numbers.len()
            }
            Err(error) => error.is_not_found(),
        };
        if has_lost_keys && let Some(inode) = self.directory.client.successor_of(self.directory.inode).await?
        {
            self.directory.inode = inode;
            read = self.directory.read_keys(self.name.clone()).await;
        }
        read
    }

    async fn wait(&self) -> Result<()> {
        let (Some(seen), Directory { client, inode, text, .. }) = (self.seen, &self.directory) else {
            return Ok(());
        };
        let op = pb::AwaitChange { directory: inode.0, name: self.name.clone(), seen, ..Default::default() };
        loop {
            let reply = client.shared.await_change(inode.shard(), op.clone()).await?;
            if reply.map_err(|error| ClientError::from_shard(&error, text))?.version != seen {
                return Ok(());
            }
        }
    }
}
