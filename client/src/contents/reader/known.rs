//! Information about files that a mount caches between opens. Contents are immutable, so it never becomes
//! stale.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use eggs_client_core::pieces::Catalog;
use eggs_proto::{InodeId, pb};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::{FileReader, ReaderState};
use crate::Client;
use crate::error::{Result, if_found};
use crate::types::Published;

/// The information that a version's writer had when it published the version
/// ([`crate::FileWriter::remember`]): the shared ranges (pieces) and the unshared bytes, both of the version
/// and of its source files. This value does not keep the version in use.
#[derive(Debug, Clone)]
pub struct WrittenVersion {
    pub(crate) published: Published,
    pub(crate) directory: InodeId,
    pub(crate) own: Bytes,
    /// Number of bytes in holes. `None` if the version has no shared ranges (pieces), in which case `own` is
    /// its entire contents.
    pub(crate) hole_bytes: Option<u64>,
    pub(crate) catalog: Arc<Mutex<Catalog>>,
}

/// A previously opened file, without its spans. This value does not keep the file in use.
#[derive(Debug)]
pub struct ClosedFile(ReaderState);

impl WrittenVersion {
    /// Returns the version's entire contents, unless it has shared ranges (pieces).
    pub fn contents(&self) -> Option<&Bytes> {
        self.hole_bytes.is_none().then_some(&self.own)
    }

    /// Returns the version's size without holes.
    pub fn data_bytes(&self) -> u64 {
        self.published.size.saturating_sub(self.hole_bytes.unwrap_or(0))
    }

    /// Returns the approximate memory use of this value.
    pub fn memory_bytes(&self) -> usize {
        self.catalog.lock().bytes().max(self.own.len())
    }

    /// Opens the version without a lookup, to read it or to share its data with another file. The reader's
    /// metadata contain only the inode, size, CRC and holes.
    pub fn open<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<FileReader>> {
        Box::pin(async move {
            let inode = self.published.inode;
            let attributes = pb::Attributes {
                inode: inode.0,
                size: self.published.size,
                crc: Some(self.published.crc),
                own_size: self.hole_bytes.map(|_| self.own.len() as u64),
                hole_bytes: self.hole_bytes.unwrap_or(0),
                areas: if_found(client.recent_areas_of(self.directory).await)?.unwrap_or_default(),
                ..pb::Attributes::default()
            };
            let opened = pb::Opened { attributes: Some(attributes), ..pb::Opened::default() };
            FileReader::new(client, inode, opened, &format!("inode {inode}"), Arc::clone(&self.catalog))
        })
    }
}

impl ClosedFile {
    /// Reopens the file without a request. The first read looks up the file's spans.
    pub fn open(&self) -> FileReader {
        FileReader { open: Arc::new(self.0.bare()) }
    }
}

impl ReaderState {
    fn bare(&self) -> ReaderState {
        let mut open = self.twin();
        open.resolver.catalog = Arc::default();
        open.in_use = OnceLock::new();
        open
    }
}

impl FileReader {
    /// Returns a reader for the same file that uses the information cached by its writer.
    #[doc(hidden)]
    #[must_use]
    pub fn knowing(self, written: &WrittenVersion) -> FileReader {
        if self.open.resolver.reading.file != written.published.inode {
            return self;
        }
        let mut open = self.open.twin();
        open.resolver.catalog = Arc::clone(&written.catalog);
        FileReader { open: Arc::new(open) }
    }

    /// Returns the state needed to reopen the file. Returns `None` if offline reads are enabled, because they
    /// can only replay requests that were actually sent.
    #[doc(hidden)]
    pub fn closed(&self) -> Option<ClosedFile> {
        let is_online = self.open.resolver.reading.client.shared.offline.get().is_none();
        is_online.then(|| ClosedFile(self.open.bare()))
    }
}
