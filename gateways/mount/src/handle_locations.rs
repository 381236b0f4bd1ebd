//! A local file that records where an exported mount last saw each file, so that file handles outlive the
//! process (MT-24).
//!
//! The entries are hints that the cluster must confirm, so the file needs no sync or checksum. The file is a
//! sparse hash table. Each bucket has a two-byte length followed by its entries, newest first. An entry has
//! the node, identity and directory in eight bytes each, a one-byte name length, and the name.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::mpsc;

use bytes::{Buf as _, BufMut as _, Bytes};
use eggs_mount_core::NodeId;
use eggs_mount_core::names::FileObservation;
use eggs_mount_core::request::NameInDir;
use eggs_proto::InodeId;
use tokio::sync::oneshot;

/// The buckets total 4 GiB, which is enough for about 50 million files.
const BUCKET_BITS: u32 = 18;
const BUCKET_BYTES: usize = 16 << 10;
/// Files with neighbouring numbers share a bucket, so a small tree touches few blocks.
const NEIGHBOURS: u64 = 16;
/// Maximum number of queued jobs. If the disk hangs, further jobs are dropped.
const WAITING_MAX: usize = 1 << 16;

enum HandleStoreJob {
    Store(Vec<FileObservation>),
    Find(NodeId, oneshot::Sender<io::Result<Option<FileObservation>>>),
}

/// A handle to the thread that owns the file. A separate thread is needed because the threads that read
/// requests must not block (MT-7).
#[derive(Debug)]
pub(crate) struct HandleLocationStore(mpsc::SyncSender<HandleStoreJob>);

impl HandleLocationStore {
    pub fn open(path: &Path) -> io::Result<HandleLocationStore> {
        let file =
            File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        let (sender, jobs) = mpsc::sync_channel(WAITING_MAX);
        std::thread::Builder::new().name("eggs-handles".to_owned()).spawn(move || work(&file, jobs))?;
        Ok(HandleLocationStore(sender))
    }

    pub fn store(&self, observations: Vec<FileObservation>) {
        if !observations.is_empty() {
            let _ = self.0.try_send(HandleStoreJob::Store(observations));
        }
    }

    /// Looks up a node's last known location, after all locations that were submitted earlier have been
    /// written to the file.
    pub async fn find(&self, node: NodeId) -> io::Result<Option<FileObservation>> {
        let (sender, answer) = oneshot::channel();
        let _ = self.0.try_send(HandleStoreJob::Find(node, sender));
        answer.await.map_err(io::Error::other)?
    }
}

fn work(file: &File, jobs: mpsc::Receiver<HandleStoreJob>) {
    let mut is_failing = false;
    for job in jobs {
        match job {
            HandleStoreJob::Find(node, answer) => {
                let _ = answer.send(read(file, node).map(|all| all.into_iter().find(|one| one.node == node)));
            }
            HandleStoreJob::Store(observations) => {
                // Lock the file, because all mounts of a cluster share it.
                let stored = file
                    .lock()
                    .and_then(|()| observations.iter().try_for_each(|observation| write(file, observation)));
                let _ = file.unlock();
                if let (Err(error), false) = (&stored, is_failing) {
                    tracing::warn!(%error, "cannot store file handles, so NFS clients may get ESTALE");
                }
                is_failing = stored.is_err();
            }
        }
    }
}

/// Returns the offset of a node's bucket, using Fibonacci hashing.
fn offset_of(node: NodeId) -> u64 {
    let hash = (node.0 / NEIGHBOURS).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (hash >> (u64::BITS - BUCKET_BITS)) * BUCKET_BYTES as u64
}

fn read(file: &File, node: NodeId) -> io::Result<Vec<FileObservation>> {
    let mut length = [0; 2];
    let header_bytes = file.read_at(&mut length, offset_of(node))?;
    let mut bucket = vec![0; u16::from_le_bytes(length).into()];
    let bytes = file.read_at(&mut bucket, offset_of(node) + header_bytes as u64)?;
    let mut rest = Bytes::from(bucket).slice(..bytes);
    Ok(std::iter::from_fn(|| decode(&mut rest)).collect())
}

fn decode(rest: &mut Bytes) -> Option<FileObservation> {
    let node = NodeId(rest.try_get_u64_le().ok()?);
    let identity = rest.try_get_u64_le().ok()?;
    let directory = InodeId(rest.try_get_u64_le().ok()?);
    let length = usize::from(rest.try_get_u8().ok()?);
    let name = (length <= rest.len()).then(|| rest.split_to(length))?;
    Some(FileObservation { node, identity, name: NameInDir { directory, name } })
}

fn write(file: &File, new: &FileObservation) -> io::Result<()> {
    let known = read(file, new.node)?;
    // Skip the write if the entry is among the newest in its bucket. A second walk of a tree then writes
    // nothing, unless its entries are about to be evicted.
    if known.iter().take(2 * NEIGHBOURS as usize).any(|known| known == new) {
        return Ok(());
    }
    let mut bucket = Vec::new();
    for FileObservation { node, identity, name } in
        [new].into_iter().chain(known.iter().filter(|known| known.node != new.node))
    {
        bucket.put_u64_le(node.0);
        bucket.put_u64_le(*identity);
        bucket.put_u64_le(name.directory.0);
        bucket.put_u8(name.name.len() as u8);
        bucket.put_slice(&name.name);
    }
    bucket.truncate(BUCKET_BYTES - size_of::<u16>());
    let length = (bucket.len() as u16).to_le_bytes();
    file.write_all_at(&[&length[..], &bucket].concat(), offset_of(new.node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_bucket_keeps_the_newest_locations_and_damaged_bucket_is_reused() {
        let file = tempfile::tempfile().unwrap();
        let first = NodeId(0);
        file.write_all_at(&[0xff; 100], offset_of(first)).unwrap();
        let sharing =
            (0..).step_by(NEIGHBOURS as usize).filter(|&node| offset_of(NodeId(node)) == offset_of(first));
        let name = NameInDir { directory: InodeId::ROOT, name: vec![b'n'; 255].into() };
        let nodes = sharing.flat_map(|node| node..node + NEIGHBOURS).take(70);
        let all = nodes
            .map(|node| FileObservation { node: NodeId(node), identity: 7, name: name.clone() })
            .collect::<Vec<_>>();
        for observation in &all {
            write(&file, observation).unwrap();
        }
        assert_eq!(read(&file, first).unwrap(), all.into_iter().rev().take(58).collect::<Vec<_>>());
    }
}
