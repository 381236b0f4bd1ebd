//! The protocol between the node plugin and the mounter, which is a single request and reply. The plugin
//! names a volume, and the mounter reconciles the mount with the volume's record and reports its status. Both
//! messages carry the sender's file descriptors for the mount's FUSE connection, so each process still has
//! them if the other one exits.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use eggs_mount::HeldConnection;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::node::state::{Folder, StateDir};

/// Timeout for one request and reply between the node plugin and the mounter. Neither side waits for the
/// cluster or a mount in between.
pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The status of a volume's mount, as reported by the mounter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum VolumeMountStatus {
    /// No process serves the volume yet. The string is the reason why the last process exited, if there was
    /// one.
    Starting(String),
    Serving,
    /// The volume was unstaged, and its process is still storing the data that programs have written.
    Storing,
    Gone,
    /// The mounter is about to exit.
    Leaving,
}

pub(super) fn send(stream: &UnixStream, message: &str, held: &HeldConnection) -> io::Result<()> {
    let copies = held.descriptors()?;
    let descriptors: Vec<_> = copies.iter().map(OwnedFd::as_fd).collect();
    eggs_mount::send(stream.as_fd(), message, &descriptors)
}

pub(super) async fn receive(stream: &UnixStream) -> io::Result<(String, Vec<OwnedFd>)> {
    stream.async_io(Interest::READABLE, || eggs_mount::receive(stream.as_fd())).await
}

/// Sends the node plugin's request about a volume to the mounter, and returns the reported status. An error
/// means that no mounter is responding.
pub(crate) async fn exchange(
    state: &StateDir,
    folder: &Folder,
    held: &HeldConnection,
) -> io::Result<VolumeMountStatus> {
    let exchange = async {
        let stream = UnixStream::connect(state.socket()).await?;
        send(&stream, &folder.key, held)?;
        receive(&stream).await
    };
    let (answer, descriptors) = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await??;
    let has_none = descriptors.is_empty();
    held.adopt(descriptors, &folder.mountpoint());
    let progress: VolumeMountStatus = serde_json::from_str(&answer)?;
    // The mounter has dropped the FUSE connection, for example because the mount's flags changed. Drop our
    // descriptors for it too: while any of them is open, programs wait forever and no new mount can replace
    // the old one.
    if has_none && matches!(progress, VolumeMountStatus::Starting(_) | VolumeMountStatus::Serving) {
        held.let_go();
    }
    Ok(progress)
}
