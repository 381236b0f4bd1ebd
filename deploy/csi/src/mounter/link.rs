//! The one exchange between the node plugin and the mounter. The plugin names a volume, and the mounter makes
//! its mount agree with the record and says how far it is. Both messages carry the sender's descriptors of
//! the connection with the kernel, so each process has them when the other one ends.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use eggs_mount::HeldConnection;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::node::state::{Folder, StateDir};

/// Neither side waits for the cluster or a mount in an exchange.
pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// How far the mounter is with a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Progress {
    /// No process serves it yet. This is why the last one has ended, if one has.
    Starting(String),
    Serving,
    /// It was unstaged, and its process still stores what programs have written.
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

/// The plugin's side. An error means that no mounter answers.
pub(crate) async fn exchange(
    state: &StateDir,
    folder: &Folder,
    held: &HeldConnection,
) -> io::Result<Progress> {
    let exchange = async {
        let stream = UnixStream::connect(state.socket()).await?;
        send(&stream, &folder.key, held)?;
        receive(&stream).await
    };
    let (answer, descriptors) = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await??;
    let has_none = descriptors.is_empty();
    held.adopt(descriptors, &folder.mountpoint());
    let progress: Progress = serde_json::from_str(&answer)?;
    // The mounter has given the connection up, for example because its flags have changed. While a copy
    // lives, programs wait for ever, and no new mount can replace the old one.
    if has_none && matches!(progress, Progress::Starting(_) | Progress::Serving) {
        held.let_go();
    }
    Ok(progress)
}
