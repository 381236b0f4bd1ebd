//! What a mount remembers of files between their opens. Contents never change, so none of it becomes wrong.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use eggs_client_core::pieces::Catalog;
use eggs_proto::{InodeId, pb};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::{FileReader, Open};
use crate::Client;
use crate::error::{Result, if_found};
use crate::types::Published;

/// What the writer of a version knew when it published it ([`crate::FileWriter::remember`]): its pieces, the bytes that it did not
/// borrow, and the same of its lenders. It does not keep the version in use.
#[derive(Debug, Clone)]
pub struct WrittenVersion {
    pub(crate) published: Published,
    pub(crate) directory: InodeId,
    pub(crate) own: Bytes,
    /// `None`: it has no pieces, so `own` is all of it.
    pub(crate) hole_bytes: Option<u64>,
    pub(crate) catalog: Arc<Mutex<Catalog>>,
}

/// A file that was open, without its spans. It does not keep the file in use.
#[derive(Debug)]
pub struct ClosedFile(Open);

impl WrittenVersion {
    /// All its bytes, unless it has pieces.
    pub fn contents(&self) -> Option<&Bytes> {
        self.hole_bytes.is_none().then_some(&self.own)
    }

    /// Its size without holes.
    pub fn data_bytes(&self) -> u64 {
        self.published.size.saturating_sub(self.hole_bytes.unwrap_or(0))
    }

    /// About the memory that it takes.
    pub fn memory_bytes(&self) -> usize {
        self.catalog.lock().bytes().max(self.own.len())
    }

    /// Opens it without a look-up, to read it or to borrow from it. The reader's metadata have only inode, size, CRC and holes.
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
    /// Opens it without a request. The first read asks where its bytes are.
    pub fn open(&self) -> FileReader {
        FileReader { open: Arc::new(self.0.bare()) }
    }
}

impl Open {
    fn bare(&self) -> Open {
        let mut open = self.twin();
        open.resolver.catalog = Arc::default();
        open.in_use = OnceLock::new();
        open
    }
}

impl FileReader {
    /// The same open file, with what its writer knew.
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

    /// What is needed to open it again. `None` if the client reads offline, which repeats only the requests that it has seen.
    #[doc(hidden)]
    pub fn closed(&self) -> Option<ClosedFile> {
        let is_online = self.open.resolver.reading.client.shared.offline.get().is_none();
        is_online.then(|| ClosedFile(self.open.bare()))
    }
}
