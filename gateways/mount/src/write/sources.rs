//! Reads a file that is open for writing. The file's bytes are partly staged on this host, and partly in
//! versions in the cluster.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use eggs_client::internal::Internal;
use eggs_client::{Client, ClientError, Death, FileReader, InUse, Parked};
use eggs_mount_core::Errno;
use eggs_mount_core::attributes::UNPUBLISHED;
use eggs_mount_core::file::draft::{Origin, Part, StageId};
use eggs_mount_core::file::plan::fetches;
use eggs_proto::InodeId;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio_util::task::TaskTracker;

use super::recent::RecentChunks;
use super::shared::SharedWriteState;
use super::staging::StagedData;
use crate::backend::errors::MountCallError;
use crate::kept::KeptVersion;

/// A version that is opened lazily. The version cannot be purged while this value exists (MT-22).
#[derive(Debug)]
pub(crate) struct StoredVersion {
    client: Client,
    pub inode: InodeId,
    reader: OnceCell<FileReader>,
    /// The mount's in-memory data for this version.
    kept: Option<KeptVersion>,
    in_use: Option<InUse>,
    parked: Option<Parked>,
    temporary: Option<TemporaryVersion>,
}

/// A deleted file that stores the mount's temporary data, in place of a version without a name (a parked
/// file), while a host runs 0.3.0 or earlier. The file is purged when it is no longer needed.
#[derive(Debug)]
struct TemporaryVersion {
    death: Death,
    tasks: TaskTracker,
    runtime: Handle,
}

impl StoredVersion {
    /// Creates a lazily opened version. `reader` is an existing reader for it, if any.
    pub fn new(client: &Client, inode: InodeId, reader: Option<FileReader>) -> StoredVersion {
        let reader = OnceCell::new_with(reader.filter(|reader| reader.inode() == inode));
        let in_use = (inode != UNPUBLISHED).then(|| Internal(client).use_for_writing(inode));
        StoredVersion {
            client: client.clone(),
            inode,
            reader,
            kept: None,
            in_use,
            parked: None,
            temporary: None,
        }
    }

    /// Creates a version that has or had a name, using the mount's cached data for it.
    pub fn published(shared: &SharedWriteState, inode: InodeId, reader: Option<FileReader>) -> StoredVersion {
        let mut version = StoredVersion::new(&shared.client, inode, reader);
        version.kept = shared.kept.get(inode);
        version
    }

    /// Returns the size without holes, if this mount published the version and still caches it.
    pub fn data_bytes(&self) -> Option<u64> {
        match &self.kept {
            Some(KeptVersion::Written(written)) => Some(written.data_bytes()),
            _ => None,
        }
    }

    pub fn parked(client: &Client, parked: Parked) -> StoredVersion {
        let mut version = StoredVersion::new(client, parked.inode, None);
        version.parked = Some(parked);
        version
    }

    /// Creates a version that is purged on drop. `tasks` tracks the tasks that the mount waits for at
    /// shutdown.
    pub fn temporary(client: &Client, death: Death, tasks: &TaskTracker) -> StoredVersion {
        let mut version = StoredVersion::new(client, death.target, None);
        version.temporary =
            Some(TemporaryVersion { death, tasks: tasks.clone(), runtime: Handle::current() });
        version
    }

    pub async fn reader(&self) -> Result<&FileReader, ClientError> {
        let open = || async {
            match &self.kept {
                Some(KeptVersion::Written(written)) => written.open(&self.client).await,
                _ => self.client.open_inode(self.inode).await,
            }
        };
        self.reader.get_or_try_init(open).await
    }

    async fn read(&self, range: &Range<u64>, recent: &RecentChunks) -> Result<Bytes, ClientError> {
        match self.kept.as_ref().and_then(|kept| kept.part(range.start, range.end - range.start)) {
            Some(part) => Ok(part),
            None => recent.read(self.reader().await?, range).await,
        }
    }
}

impl Drop for StoredVersion {
    fn drop(&mut self) {
        // Stop marking the version as in use first, because that would block the purge.
        drop((self.reader.take(), self.in_use.take(), self.parked.take()));
        let Some(TemporaryVersion { death, tasks, runtime }) = self.temporary.take() else { return };
        let client = self.client.clone();
        let purge = async move {
            if let Err(error) = client.purge(&death).await {
                tracing::debug!(%error, "cannot purge a temporary version");
            }
        };
        tasks.spawn_on(purge, &runtime);
    }
}

/// All locations that may hold bytes of a file.
#[derive(Debug, Clone)]
pub(crate) struct ContentSources {
    pub base: Arc<StoredVersion>,
    pub stages: BTreeMap<StageId, Arc<StagedData>>,
    pub versions: BTreeMap<StageId, Arc<StoredVersion>>,
}

impl ContentSources {
    pub fn of(base: StoredVersion) -> ContentSources {
        ContentSources { base: Arc::new(base), stages: BTreeMap::new(), versions: BTreeMap::new() }
    }

    /// Keeps these versions and `more` from being collected for the next hour, even if they have lost their
    /// names.
    pub async fn hold(self, more: Vec<InodeId>) {
        let others = self.versions.values().map(|version| version.inode);
        let versions: Vec<InodeId> = others.chain(more).chain([self.base.inode]).collect();
        for version in versions {
            if let Err(error) = self.base.client.hold_files(&[version]).await {
                tracing::debug!(%version, %error, "cannot send a keep-alive for an open file, so it may be garbage-collected");
            }
        }
    }

    pub fn version(&self, origin: Origin) -> Result<&Arc<StoredVersion>, Errno> {
        match origin {
            Origin::Base => Ok(&self.base),
            Origin::Version(stage) => self.versions.get(&stage).ok_or(Errno::IO),
            Origin::Stage(_) | Origin::Stream | Origin::Zeros => Err(Errno::IO),
        }
    }

    async fn fetch(
        &self,
        origin: Origin,
        range: &Range<u64>,
        recent: &RecentChunks,
    ) -> Result<Bytes, MountCallError> {
        let Origin::Stage(stage) = origin else {
            return Ok(self.version(origin)?.read(range, recent).await?);
        };
        let stage = self.stages.get(&stage).ok_or(Errno::IO)?;
        stage.read(range.clone(), recent).await
    }

    /// Works like [`ContentSources::read`], but returns staged in-memory buffers separately instead of
    /// concatenating them.
    pub async fn pieces(&self, parts: &[Part], recent: &RecentChunks) -> Result<Vec<Bytes>, MountCallError> {
        if let [Part { range, source }] = parts
            && let Origin::Stage(stage) = source.origin
            && let Some(stage) = self.stages.get(&stage)
            && let Some(pieces) = stage.pieces(&(source.at..source.at + (range.end - range.start)))
        {
            return Ok(pieces);
        }
        Ok(vec![self.read(parts, recent).await?])
    }

    /// Reads consecutive parts and concatenates them.
    pub async fn read(&self, parts: &[Part], recent: &RecentChunks) -> Result<Bytes, MountCallError> {
        let mut fetched = Vec::new();
        for fetch in fetches(parts) {
            let bytes = self.fetch(fetch.origin, &fetch.range, recent).await?;
            fetched.push((fetch, bytes));
        }
        let mut whole = BytesMut::new();
        for part in parts {
            let at = part.source.at;
            let length = (part.range.end - part.range.start) as usize;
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
