//! Uses an EggsFS cluster as the backing directory. A child process mounts the cluster, and the mount is
//! detached immediately.
//!
//! After that, the mount is reachable only through this process's descriptors. However this process exits,
//! the mount ends too, and leaves nothing to clean up.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use crate::backing::open_root;
use crate::error::{Error, Result, WithSubject as _};
use crate::mountpoints;
use crate::socket::{POLL, TIMEOUT};

/// The child process that serves the mount.
#[derive(Debug)]
pub(crate) struct PrivateMount {
    child: Child,
    /// The child's standard output, kept open so that the child can keep writing to it.
    _output: BufReader<ChildStdout>,
}

impl PrivateMount {
    /// Mounts the cluster, and returns the root of the mount. `mount` builds the command for a mountpoint.
    /// That command must either print a line once it has mounted, or exit.
    pub fn start(mount: &dyn Fn(&Path) -> Command) -> Result<(PrivateMount, File)> {
        let mountpoint = mountpoints::new_directory(&std::env::temp_dir())?;
        let started = PrivateMount::start_at(mount(&mountpoint), &mountpoint);
        // Do not remove the directory recursively: if it is still mounted, its contents are the cluster's
        // files.
        let _ = std::fs::remove_dir(&mountpoint);
        started
    }

    fn start_at(mut command: Command, mountpoint: &Path) -> Result<(PrivateMount, File)> {
        let (mut child, stderr_file) = spawn_quietly(command.stdout(Stdio::piped()))?;
        let mut output =
            BufReader::new(child.stdout.take().ok_or_else(|| Error::at(mountpoint, "no output"))?);
        if output.read_line(&mut String::new()).at(mountpoint)? == 0 {
            let _ = child.wait();
            return Err(last_message(stderr_file));
        }
        let root = open_root(mountpoint);
        eggs_mount_point::unmount(mountpoint, true).at(mountpoint)?;
        Ok((PrivateMount { child, _output: output }, root.at(mountpoint)?))
    }

    /// Waits a limited time for the mount's child process to store any remaining data and exit. All
    /// descriptors of the mount must already be closed.
    pub fn finish(mut self) {
        let began = Instant::now();
        while matches!(self.child.try_wait(), Ok(None)) && began.elapsed() < TIMEOUT {
            std::thread::sleep(POLL);
        }
    }
}

/// Starts a process that may outlive this one. Its standard error goes to an unlinked file, because a pipe
/// would break.
pub(crate) fn spawn_quietly(command: &mut Command) -> Result<(Child, File)> {
    let stderr_file = mountpoints::nameless_file()?;
    command.current_dir("/").stdin(Stdio::null()).stderr(stderr_file.try_clone().at("a temporary file")?);
    Ok((command.spawn().at(command.get_program())?, stderr_file))
}

/// Returns the error of a failed background process: the last line of its standard error, without the
/// command's name.
pub(crate) fn last_message(mut stderr_file: File) -> Error {
    let mut bytes = Vec::new();
    let _ = stderr_file.rewind().and_then(|()| stderr_file.take(1 << 20).read_to_end(&mut bytes));
    let text = String::from_utf8_lossy(&bytes);
    let line = text.lines().last().unwrap_or("a background process exited without a message");
    let reason = line
        .strip_prefix("eggsctl: ")
        .and_then(|rest| rest.split_once(": "))
        .map_or(line, |(_, reason)| reason);
    Error(reason.to_owned())
}
