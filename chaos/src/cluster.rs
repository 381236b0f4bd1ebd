//! A cluster as the backing. Another process mounts it, and the mount is detached at once.
//!
//! Then only the descriptors of this process lead there. However this process ends, that mount ends too, and leaves nothing to sweep.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use crate::backing::open_root;
use crate::error::{At as _, Error, Result};
use crate::mountpoints;
use crate::socket::{POLL, TIMEOUT};

/// The process that has the mount.
#[derive(Debug)]
pub(crate) struct PrivateMount {
    child: Child,
    /// It stays open, so that the process can finish its lines.
    _output: BufReader<ChildStdout>,
}

impl PrivateMount {
    /// Returns the top of the mount. `mount` makes the command for a mountpoint. That prints a line once it has mounted, or gives up.
    pub fn start(mount: &dyn Fn(&Path) -> Command) -> Result<(PrivateMount, File)> {
        let mountpoint = mountpoints::new_directory(&std::env::temp_dir())?;
        let started = PrivateMount::start_at(mount(&mountpoint), &mountpoint);
        // Not with what is in it: if something is still mounted there, that is the cluster.
        let _ = std::fs::remove_dir(&mountpoint);
        started
    }

    fn start_at(mut command: Command, mountpoint: &Path) -> Result<(PrivateMount, File)> {
        let (mut child, said) = spawn_quietly(command.stdout(Stdio::piped()))?;
        let mut output =
            BufReader::new(child.stdout.take().ok_or_else(|| Error::at(mountpoint, "no output"))?);
        if output.read_line(&mut String::new()).at(mountpoint)? == 0 {
            let _ = child.wait();
            return Err(last_message(said));
        }
        let root = open_root(mountpoint);
        eggs_mount_point::unmount(mountpoint, true).at(mountpoint)?;
        Ok((PrivateMount { child, _output: output }, root.at(mountpoint)?))
    }

    /// Waits a while for the process to store what is left. All descriptors of the mount must be closed.
    pub fn finish(mut self) {
        let began = Instant::now();
        while matches!(self.child.try_wait(), Ok(None)) && began.elapsed() < TIMEOUT {
            std::thread::sleep(POLL);
        }
    }
}

/// Starts a process that may outlive this one. Its standard error goes to a file without a name, since a pipe would break.
pub(crate) fn spawn_quietly(command: &mut Command) -> Result<(Child, File)> {
    let said = mountpoints::nameless_file()?;
    command.current_dir("/").stdin(Stdio::null()).stderr(said.try_clone().at("a temporary file")?);
    Ok((command.spawn().at(command.get_program())?, said))
}

/// Why such a process has failed: its last line, without the name of its command.
pub(crate) fn last_message(mut said: File) -> Error {
    let mut bytes = Vec::new();
    let _ = said.rewind().and_then(|()| said.take(1 << 20).read_to_end(&mut bytes));
    let text = String::from_utf8_lossy(&bytes);
    let line = text.lines().last().unwrap_or("a process in the background has ended without a message");
    let reason = line
        .strip_prefix("eggsctl: ")
        .and_then(|rest| rest.split_once(": "))
        .map_or(line, |(_, reason)| reason);
    Error(reason.to_owned())
}
