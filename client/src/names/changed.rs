//! Finds the changed names of a large directory, using the index that its shard keeps. A listing can be
//! restricted to those names.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use eggs_proto::limits::{LISTED_NAMES_MAX, PAGE_ENTRIES_MAX};
use eggs_proto::{InodeId, Time, pb};

use crate::Client;
use crate::error::{ClientError, Result};

/// The memory limit for the changed names of one directory, enough for about half a million. If more have
/// changed, the whole directory is listed.
const NAMES_BYTES_MAX: usize = 32 << 20;
/// The memory overhead of a name in addition to its bytes.
const BYTES_PER_NAME: usize = 48;

/// A sorted subset of the names in one directory. Clones share the same list.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct SomeNames(Arc<[Bytes]>);

impl SomeNames {
    pub fn new(names: BTreeSet<Bytes>) -> SomeNames {
        SomeNames(names.into_iter().collect())
    }

    /// Returns the names for a listing request that continues at `from`. `from` itself is included, since
    /// that name may have further deleted entries.
    pub(crate) fn wanted(&self, from: &Bytes) -> pb::NamesWanted {
        let rest = &self.0[self.0.partition_point(|name| name < from)..];
        pb::NamesWanted { names: rest.iter().take(LISTED_NAMES_MAX).cloned().collect() }
    }

    /// Marks the shard's last page for the `wanted` names as having more pages, if further names remain to be
    /// requested.
    pub(crate) fn extend_page(&self, wanted: Option<&pb::NamesWanted>, reply: &mut pb::ListReply) {
        let last = wanted.and_then(|wanted| wanted.names.last());
        if let Some(last) = last.filter(|&last| !reply.more && Some(last) != self.0.last()) {
            (reply.more, reply.looked_at, reply.looked_at_died_at) = (true, last.clone(), u64::MAX);
        }
    }
}

/// Collects the changed names from several queries about one directory.
#[derive(Debug, Default)]
pub(crate) struct ChangedNamesCollector {
    pub names: BTreeSet<Bytes>,
    bytes: usize,
    /// The `next_death` from the reply to the last query.
    pub next_death: Time,
}

impl ChangedNamesCollector {
    /// Runs one query and adds its names. Returns false if the shard cannot tell which names have changed, or
    /// if too many have.
    pub async fn ask(
        &mut self,
        client: &Client,
        directory: InodeId,
        mut wanted: pb::ChangesWanted,
    ) -> Result<bool> {
        loop {
            let op = pb::List {
                directory: directory.0,
                dead: true,
                limit: PAGE_ENTRIES_MAX,
                goes_on: true,
                changes: Some(wanted.clone()),
                ..pb::List::default()
            };
            let changed = match client.shared.ask_about(directory, op).await {
                Ok(reply) => reply.changed,
                // Treat a refusal as "changes unknown". Either the full listing would be refused too, or the
                // caller may only see the directory's history.
                Err(error) if error.refusal().is_some() => None,
                Err(error) => return Err(error),
            };
            let Some(changed) = changed else { return Ok(false) };
            // Count repeated names again, so that a concurrent writer cannot keep this loop from ending.
            self.bytes += changed.names.iter().map(|name| BYTES_PER_NAME + name.len()).sum::<usize>();
            self.bytes += BYTES_PER_NAME;
            if self.bytes > NAMES_BYTES_MAX {
                return Ok(false);
            }
            self.names.extend(changed.names);
            if changed.cursor.is_empty() {
                self.next_death = Time(changed.next_death);
                return Ok(true);
            }
            if changed.cursor <= wanted.cursor {
                return Err(ClientError::protocol("a page of changed names is out of order"));
            }
            wanted.cursor = changed.cursor;
        }
    }
}
