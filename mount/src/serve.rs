//! A mount from its beginning to its end.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use eggs_client::{Client, ClientError};
use eggs_mount_core::file::Rules;
use eggs_mount_core::{Names, Settings, View};
use eggs_mount_point::{explained, unmount};
use futures_util::future::LocalBoxFuture;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::{Cluster, found};
use crate::heartbeat::{first_report, heartbeat};
use crate::kernel::Session;
use crate::life::{clear, is_left_behind, prepare_stage, widen_read_ahead};
use crate::options::Options;
use crate::record::{Record, STORED, STORING};
use crate::staging::Staging;
use crate::turn::Mount;
use crate::watch::watch;
use crate::writable::WritableFiles;
use crate::writing::{WriteOptions, Writing};

/// Longer files are sent to the cluster while they are written.
const STREAM_AFTER: u64 = 16 << 20;
/// Others see this often how logs have grown.
const LOGS_EVERY: Duration = Duration::from_secs(5);
/// Of more files that are lost, the first are named. The log has all of them.
const NAMED_MAX: usize = 5;

/// Why there is no mount, or how it has ended.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The cluster does not answer, or has no such directory.
    #[error("{0}")]
    Cluster(#[from] ClientError),
    /// The kernel refuses.
    #[error("{0}")]
    Kernel(io::Error),
    /// What programs write cannot wait in the directory that is meant for it.
    #[error("{0}")]
    Stage(io::Error),
    /// The kernel has cut the connection, and goes on showing a mount that answers nobody. Whoever looks after it should mount again.
    #[error("the kernel has cut it off")]
    CutOff,
    /// The mount has ended, and something that programs have written could not be stored: the names of the files.
    #[error("not stored: {0}")]
    Lost(String),
}

/// Mounts a directory of a cluster at a place that was [prepared](crate::prepare), and serves it until it is unmounted. When `stop` is
/// cancelled, the mount is detached: programs that use it may do so for another `options.grace`. `ready` is called once it is mounted.
///
/// # Errors
/// See [`ServeError`]. After `ready` was called, only the last two come.
pub fn serve<'a>(
    client: Client,
    mountpoint: &'a Path,
    options: &'a Options,
    stop: &'a CancellationToken,
    ready: &'a dyn Fn(),
) -> LocalBoxFuture<'a, Result<(), ServeError>> {
    Box::pin(async move {
        let mount = Arc::new(find(client, mountpoint, options).await?);
        let (beginning, place, said) = (Arc::clone(&mount), mountpoint.to_owned(), options.clone());
        let session = blocking(move || {
            // Not before all is found: a mount whose process has died keeps programs from the directory below it.
            clear(&place).map_err(io::Error::other)?;
            match Record::create(&place) {
                Ok(record) => drop(beginning.record.set(record)),
                Err(error) => {
                    tracing::warn!(%error, "`eggsctl mounts` and `umount` will not know this process");
                }
            }
            let session = Session::begin(beginning, &place, &said).map_err(explained)?;
            widen_read_ahead(&place);
            Ok(session)
        });
        let session = session.await.map_err(ServeError::Kernel)?;
        mount.notices.begin(session.teller());
        let watching = AbortOnDropHandle::new(tokio::spawn(watch(Arc::downgrade(&mount))));
        let (first, unmounted) = (first_report(&mount, mountpoint, options), CancellationToken::new());
        mount.spawn(heartbeat(Arc::clone(&mount), first, unmounted.clone()));
        ready();
        tokio::select! {
            () = session.ended.cancelled() => {}
            () = stop.cancelled() => detach(mountpoint, &session, options.grace).await,
        }
        // It notes the state, too.
        watching.abort();
        let _ = watching.await;
        unmounted.cancel();
        mount.note_state(STORING);
        let lost = end(&mount, options.grace).await;
        let ended = if lost.is_empty() { Ok(()) } else { Err(ServeError::Lost(named(&lost))) };
        mount.note_state(&ended.as_ref().err().map_or_else(|| STORED.to_owned(), ToString::to_string));
        let (has_ended, place) = (session.ended.is_cancelled(), mountpoint.to_owned());
        if let Err(error) = blocking(move || session.join()).await {
            tracing::warn!(%error, "the connection with the kernel ended with an error");
        }
        let is_cut_off = blocking(move || Ok(has_ended && is_left_behind(&place).unwrap_or(false))).await;
        if is_cut_off.unwrap_or(false) { Err(ServeError::CutOff) } else { ended }
    })
}

fn named(files: &[String]) -> String {
    let first = files[..files.len().min(NAMED_MAX)].join(", ");
    match files.len().saturating_sub(NAMED_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Finds what is to be mounted.
async fn find(client: Client, mountpoint: &Path, options: &Options) -> Result<Mount, ServeError> {
    let view = if options.at.is_unset() { View::Now } else { View::At(options.at) };
    let tree = client.at(options.at);
    let root = tree.directory(&options.path).await?.inode();
    let root = found(tree.stat_inode(root).await?);
    let settings = Settings {
        view,
        read_only: options.read_only,
        uid: options.uid,
        gid: options.gid,
        believed: options.believed,
    };
    let writing = match options.read_only || view != View::Now {
        true => None,
        false => Some(begin_writing(&client, mountpoint, options).await.map_err(ServeError::Stage)?),
    };
    let cluster = Cluster { client, root: options.path.clone(), read_time: options.read_time };
    let names = Names::new(settings, root, Duration::ZERO);
    Ok(Mount::new(cluster, names, WritableFiles::new(writing), options.grace))
}

async fn begin_writing(client: &Client, mountpoint: &Path, options: &Options) -> io::Result<Arc<Writing>> {
    let (directory, place) = (options.stage.directory.clone(), mountpoint.to_owned());
    let directory = blocking(move || prepare_stage(&directory, &place)).await?;
    let staging = Staging::new(directory, options.stage.limit)?;
    let stream_after = STREAM_AFTER.min(options.stage.limit / 4);
    let rules = Rules { stream_after, whole_files: options.whole_files };
    let options = WriteOptions { rules, grace: options.grace, logs_every: LOGS_EVERY };
    Ok(Writing::new(client.clone(), staging, options))
}

/// Publishes what programs have written, as long as that makes progress. Returns the files of which something is lost.
async fn end(mount: &Arc<Mount>, grace: Duration) -> Vec<String> {
    let ending = mount.end();
    tokio::pin!(ending);
    let (mut moved, mut lost) = (mount.writable.moved(), Vec::new());
    while tokio::time::timeout(grace, &mut ending).await.is_err() {
        let before = std::mem::replace(&mut moved, mount.writable.moved());
        if moved == before {
            let paths = mount.writable.nodes().into_iter().map(|node| mount.path(node));
            // A file that has no name any more is shown so, and has nothing to store.
            lost = paths.filter(|path| path != "/").collect();
            tracing::warn!("calls to the cluster are left undone");
            break;
        }
    }
    lost.extend(mount.writable.lost().iter().map(|file| mount.names().path_at(file)));
    lost.sort_unstable();
    lost.dedup();
    for path in &lost {
        tracing::error!(%path, "what programs have written is not published, and lost");
    }
    lost
}

/// Lets nobody else in, and waits for those who are.
async fn detach(mountpoint: &Path, session: &Session, grace: Duration) {
    let place = mountpoint.to_owned();
    if let Err(error) = blocking(move || unmount(&place, true)).await {
        tracing::error!(%error, mountpoint = %mountpoint.display(), "cannot unmount");
        return;
    }
    if tokio::time::timeout(grace, session.ended.cancelled()).await.is_err() {
        tracing::warn!("programs still use the mount; they lose it now");
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_lost_files_are_named() {
        let files: Vec<String> = (0..7).map(|n| format!("/{n}")).collect();
        assert_eq!(named(&files[..2]), "/0, /1");
        assert_eq!(named(&files), "/0, /1, /2, /3, /4 and 2 more");
    }
}
