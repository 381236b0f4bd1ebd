//! Moves the keys (key-value entries) of a directory to the directory that replaces it.
//!
//! The keys are copied before the names are switched, so that no key is ever missing at the path. Changes
//! made in between are applied afterwards. If two keys have the same name, the one that was put last wins. If
//! a process holds a key under a lease, that process loses the key, and the copy outlives the process.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::Time;

use crate::Directory;
use crate::error::{Refusal, Result, if_found};
use crate::keys::KeyValue;

#[derive(Debug)]
pub(super) struct KeyMove {
    old: Directory,
    new: Directory,
    copied: BTreeMap<Bytes, Numbers>,
}

#[derive(Debug)]
struct Numbers {
    original: u64,
    copy: u64,
}

impl KeyMove {
    pub fn new(old: Directory, new: Directory) -> KeyMove {
        KeyMove { old, new, copied: BTreeMap::new() }
    }

    /// Copies the keys that the new directory lacks.
    pub async fn copy(&mut self) -> Result<()> {
        for key in self.old.keys().await? {
            if let Some(copy) = self.put(&key, 0).await? {
                self.copied.insert(key.name, Numbers { original: key.number, copy });
            }
        }
        Ok(())
    }

    /// Applies changes made since the copy, and removes the keys from the old directory, where they would
    /// count against its shard's limit until it is purged.
    pub async fn finish(&mut self) -> Result<()> {
        for key in if_found(self.old.keys().await)?.unwrap_or_default() {
            let outdated = match self.copied.remove(&key.name) {
                Some(Numbers { original, copy }) => (original != key.number).then_some(copy),
                None => {
                    let own = if_found(self.new.key(&key.name)?.get().await)?.flatten();
                    Some(own.map_or(0, |own| own.number)).filter(|&own| own < key.number)
                }
            };
            if let Some(outdated) = outdated {
                self.put(&key, outdated).await?;
            }
            unless_changed(self.old.key(&key.name)?.if_number(key.number).remove().await)?;
        }
        // The remaining copies belong to originals that were removed in the meantime.
        self.remove_copies().await
    }

    pub async fn remove_copies(&mut self) -> Result<()> {
        for (name, numbers) in std::mem::take(&mut self.copied) {
            unless_changed(self.new.key(name)?.if_number(numbers.copy).remove().await)?;
        }
        Ok(())
    }

    /// Removes the copies that another process has made, which are the keys that were put after `since` and
    /// equal their originals.
    pub async fn remove_copies_since(&self, since: Time) -> Result<()> {
        for key in self.old.keys().await? {
            let copy = self.new.key(&key.name)?.get().await?;
            if let Some(copy) = copy.filter(|copy| copy.number > since.0 && copy.value == key.value) {
                unless_changed(self.new.key(&key.name)?.if_number(copy.number).remove().await)?;
            }
        }
        Ok(())
    }

    /// Copies `key` to the new directory, and returns the copy's version number. Returns `None` if the key
    /// there does not have the `expected` version number.
    async fn put(&self, key: &KeyValue, expected: u64) -> Result<Option<u64>> {
        let mut copy = self.new.key(&key.name)?.if_number(expected);
        if let Some(lifetime) = key.lifetime {
            copy = copy.lifetime(lifetime);
        }
        unless_changed(copy.put(key.value.clone()).await)
    }
}

fn unless_changed<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if matches!(error.refusal(), Some(Refusal::Changed | Refusal::Exists)) => Ok(None),
        result => if_found(result),
    }
}
