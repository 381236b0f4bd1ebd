//! The pid file of the process that runs a data directory's cluster, and stopping that process from another
//! one.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PID_FILE: &str = "eggsctl.pid";
const PID_FILE_NEW: &str = ".eggsctl.pid.new";

/// A pid file that identifies the process running the cluster in a directory. `eggsctl.pid` holds the process
/// ID, and stays locked with flock(2) until the process exits for any reason. The file is renamed into place
/// only after it is written and locked. The ID in a locked file therefore belongs to the lock holder, never
/// to a later process that reuses the number.
#[derive(Debug)]
pub struct PidFile {
    path: PathBuf,
    _locked: File,
}

impl PidFile {
    /// Creates the pid file for this process, which must have the data directory open.
    pub fn create(data: &Path) -> io::Result<PidFile> {
        let new = data.join(PID_FILE_NEW);
        let path = data.join(PID_FILE);
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).open(&new)?;
        file.lock()?;
        writeln!(file, "{}", std::process::id())?;
        std::fs::rename(&new, &path)?;
        Ok(PidFile { path, _locked: file })
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Why a cluster was not stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StopError {
    #[error("no cluster is running here: no such directory")]
    NoDirectory,
    #[error("no cluster is running here")]
    NotRunning,
    #[error("process {pid} has it open, but is still starting or stopping, or is not `eggsctl up`")]
    NoPidFile { pid: String },
    #[error("process {pid} is still running {:.1} s after it was asked to stop; wait for it, or kill -9 {pid}", after.as_secs_f64())]
    StillRunning { pid: i32, after: Duration },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A process that runs a cluster.
#[derive(Debug)]
pub struct Running {
    pub pid: i32,
    file: File,
}

impl Running {
    /// Finds the process that runs the cluster in this directory, if any.
    pub fn find(data: &Path) -> io::Result<Option<Running>> {
        let mut file = match File::open(data.join(PID_FILE)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let mut text = String::new();
        (&mut file).take(32).read_to_string(&mut text)?;
        let pid = text.trim().parse().ok().filter(|&pid: &i32| pid > 1);
        let pid = pid.ok_or_else(|| io::Error::other(format!("{PID_FILE} does not contain a process id")))?;
        let running = Running { pid, file };
        Ok(if running.is_gone()? { None } else { Some(running) })
    }

    /// Like [`Running::find`], but waits up to `timeout` while the cluster is starting or stopping.
    pub async fn wait_for(data: &Path, timeout: Duration) -> Result<Running, StopError> {
        if !data.try_exists()? {
            return Err(StopError::NoDirectory);
        }
        let began = Instant::now();
        loop {
            if let Some(running) = Running::find(data)? {
                return Ok(running);
            }
            let pid = Running::unnamed(data)?.ok_or(StopError::NotRunning)?;
            // A starting cluster creates its pid file soon. A stopping or killed one releases the directory.
            if began.elapsed() > timeout {
                return Err(StopError::NoPidFile { pid });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks whether another process has the directory open without a pid file: a cluster that is starting
    /// or stopping, or another program. Returns the process ID, if that process recorded one.
    fn unnamed(data: &Path) -> io::Result<Option<String>> {
        let mut file = match File::open(data.join("LOCK")) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        match file.try_lock_shared() {
            Ok(()) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
            Err(TryLockError::WouldBlock) => {
                let mut text = String::new();
                (&mut file).take(32).read_to_string(&mut text)?;
                Ok(Some(text.trim().to_owned()))
            }
        }
    }

    /// Returns whether the process has exited, as shown by its lock being free.
    fn is_gone(&self) -> io::Result<bool> {
        match self.file.try_lock_shared() {
            Ok(()) => {
                self.file.unlock()?;
                Ok(true)
            }
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Sends the process SIGTERM, and waits up to `timeout` for it to exit.
    pub async fn stop(&self, timeout: Duration) -> Result<(), StopError> {
        let began = Instant::now();
        let pid =
            rustix::process::Pid::from_raw(self.pid).ok_or(io::Error::from(io::ErrorKind::InvalidData))?;
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).map_err(io::Error::from)?;
        while !self.is_gone()? {
            if began.elapsed() > timeout {
                return Err(StopError::StillRunning { pid: self.pid, after: began.elapsed() });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        wait_for_exit(self.pid).await;
        Ok(())
    }
}

/// Waits briefly for the process to disappear, because its lock is released a moment earlier. A zombie that
/// its parent has not reaped yet counts as gone.
async fn wait_for_exit(pid: i32) {
    for _ in 0..50 {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let state = stat.rsplit(')').next().and_then(|rest| rest.trim_start().chars().next());
        if matches!(state, None | Some('Z' | 'X')) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_process_is_found_and_a_dead_one_is_not() {
        let data = tempfile::tempdir().unwrap();
        assert!(Running::find(data.path()).unwrap().is_none());
        let pid_file = PidFile::create(data.path()).unwrap();
        let running = Running::find(data.path()).unwrap().unwrap();
        assert_eq!(running.pid.unsigned_abs(), std::process::id());
        assert!(!running.is_gone().unwrap());
        drop(pid_file);
        assert!(running.is_gone().unwrap());
        assert!(Running::find(data.path()).unwrap().is_none());
        assert_eq!(std::fs::read_dir(data.path()).unwrap().count(), 0);
    }

    #[test]
    fn stale_pid_file_is_ignored() {
        let data = tempfile::tempdir().unwrap();
        std::fs::write(data.path().join(PID_FILE), format!("{}\n", std::process::id())).unwrap();
        assert!(Running::find(data.path()).unwrap().is_none());
        for nonsense in ["", "x", "0", "-1", "1"] {
            std::fs::write(data.path().join(PID_FILE), nonsense).unwrap();
            assert!(Running::find(data.path()).is_err(), "{nonsense}");
        }
        PidFile::create(data.path()).unwrap();
    }
}
