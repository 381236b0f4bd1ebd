//! Reads a file that is open for writing. Its bytes are in stages on this host and in versions in the cluster.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use eggs_client::{Client, ClientError, Death, FileReader};
use eggs_mount_core::Errno;
use eggs_mount_core::file::draft::{Origin, Part, StageId};
use eggs_mount_core::file::plan::fetches;
use eggs_proto::InodeId;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio_util::task::TaskTracker;

use super::staging::{Stage, local};
use crate::backend::errors::Failure;

/// A version that is read when it is needed.
#[derive(Debug)]
pub(crate) struct Base {
    client: Client,
    pub inode: InodeId,
    reader: OnceCell<FileReader>,
}

impl Base {
    /// `reader`: of that version, if there is one already.
    pub fn new(client: &Client, inode: InodeId, reader: Option<FileReader>) -> Base {
        let reader = reader.filter(|reader| reader.inode() == inode);
        Base { client: client.clone(), inode, reader: OnceCell::new_with(reader) }
    }

    async fn read(&self, range: &Range<u64>, reads_ahead: bool) -> Result<Bytes, ClientError> {
        let reader = self.reader.get_or_try_init(|| self.client.open_inode(self.inode)).await?;
        let length = (range.end - range.start) as usize;
        match reads_ahead {
            true => reader.read_at(range.start, length).await,
            false => reader.read_part(range.start, length).await,
        }
    }
}

/// A version without a name, of what was streamed. It is purged when it is not needed any more.
#[derive(Debug)]
pub(crate) struct Settled {
    version: Base,
    death: Death,
    tasks: TaskTracker,
    runtime: Handle,
}

impl Settled {
    /// `tasks`: those that the mount waits for at its end.
    pub fn new(client: &Client, death: Death, tasks: &TaskTracker) -> Settled {
        let version = Base::new(client, death.target, None);
        Settled { version, death, tasks: tasks.clone(), runtime: Handle::current() }
    }
}

impl Drop for Settled {
    fn drop(&mut self) {
        let (client, death) = (self.version.client.clone(), self.death.clone());
        let purge = async move {
            if let Err(error) = client.purge(&death).await {
                tracing::debug!(%error, "cannot purge a temporary version");
            }
        };
        self.tasks.spawn_on(purge, &self.runtime);
    }
}

/// All places that the bytes of a file may be in.
#[derive(Debug, Clone)]
pub(crate) struct Sources {
    pub base: Arc<Base>,
    pub stages: BTreeMap<StageId, Arc<Stage>>,
    pub settled: BTreeMap<StageId, Arc<Settled>>,
    /// Versions are read ahead: a publication reads them in order. For programs' reads it would take memory without a budget (MT-12).
    pub reads_ahead: bool,
}

impl Sources {
    pub fn of(base: Base) -> Sources {
        Sources {
            base: Arc::new(base),
            stages: BTreeMap::new(),
            settled: BTreeMap::new(),
            reads_ahead: false,
        }
    }

    /// Keeps the versions from being collected for the next hour. They may have lost their names.
    pub async fn hold(self) {
        let settled = self.settled.values().map(|settled| settled.version.inode);
        let versions: Vec<InodeId> = settled.chain([self.base.inode]).collect();
        for version in versions {
            if let Err(error) = self.base.client.hold_files(&[version]).await {
                tracing::debug!(%version, %error, "cannot hold an open file, so it may be collected");
            }
        }
    }

    async fn fetch(&self, origin: Origin, range: &Range<u64>) -> Result<Bytes, Failure> {
        let stage = match origin {
            Origin::Base => return Ok(self.base.read(range, self.reads_ahead).await?),
            Origin::Stage(stage) => stage,
            Origin::Stream | Origin::Zeros => return Err(Failure::Refused(Errno::IO)),
        };
        if let Some(settled) = self.settled.get(&stage) {
            return Ok(settled.version.read(range, self.reads_ahead).await?);
        }
        let stage = self.stages.get(&stage).ok_or(Errno::IO)?;
        stage.read(range.clone()).await.map_err(local)
    }

    /// Puts parts together that follow each other.
    pub async fn read(&self, parts: &[Part]) -> Result<Bytes, Failure> {
        let mut fetched = Vec::new();
        for fetch in fetches(parts) {
            let bytes = self.fetch(fetch.origin, &fetch.range).await?;
            fetched.push((fetch, bytes));
        }
        let mut whole = BytesMut::new();
        for part in parts {
            let (at, length) = (part.source.at, (part.range.end - part.range.start) as usize);
            if part.source.origin == Origin::Zeros {
                whole.resize(whole.len() + length, 0);
                continue;
            }
            let bytes = fetched.iter().find_map(|(fetch, bytes)| {
                let from =
                    at.checked_sub(fetch.range.start).filter(|_| fetch.origin == part.source.origin)?;
                let from = usize::try_from(from).ok()?;
                (from + length <= bytes.len()).then(|| bytes.slice(from..from + length))
            });
            let bytes = bytes.ok_or(Errno::IO)?;
            if parts.len() == 1 {
                return Ok(bytes);
            }
            whole.extend_from_slice(&bytes);
        }
        Ok(whole.freeze())
    }
}
