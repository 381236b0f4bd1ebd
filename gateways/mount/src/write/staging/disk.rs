//! Detects when the staging disk fails, hangs or loses data, and decides when to try it again.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::timeout;

/// Maximum number of concurrent reads. Each uses a thread, and keeps it while it hangs.
const READS_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct StagingDisk {
    pub directory: PathBuf,
    /// The grace time, which sets the disk's timeouts. A write may take half this time, and a read all of it.
    /// After a failure, the disk gets no writes for this long.
    grace: Duration,
    failed_at: Mutex<Option<Instant>>,
    /// Calls that timed out. Each still occupies a thread, so no new write starts until they have finished.
    hanging: Mutex<Vec<AbortHandle>>,
    reads: Arc<Semaphore>,
}

impl StagingDisk {
    pub fn new(directory: PathBuf, grace: Duration) -> StagingDisk {
        let reads = Arc::new(Semaphore::new(READS_MAX));
        StagingDisk { directory, grace, failed_at: Mutex::default(), hanging: Mutex::default(), reads }
    }

    pub fn is_usable(&self) -> bool {
        let mut hanging = self.hanging.lock();
        hanging.retain(|call| !call.is_finished());
        hanging.is_empty() && self.failed_at.lock().is_none_or(|at| at.elapsed() >= self.grace)
    }

    /// Runs a write with a timeout. The write may still take effect after it has timed out.
    pub async fn write(&self, write: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
        self.within(self.grace / 2, write).await
    }

    /// Runs a read with a timeout. Abandoning a read can lose a file's written data, so the read may take as
    /// long as the program waits.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let began = Instant::now();
        let turn = timeout(self.grace, Arc::clone(&self.reads).acquire_owned()).await?;
        let read = move || {
            let _turn = turn;
            read()
        };
        self.within(self.grace.saturating_sub(began.elapsed()), read).await
    }

    async fn within<T: Send + 'static>(
        &self,
        limit: Duration,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let mut running = spawn_blocking(call);
        let Ok(ended) = timeout(limit, &mut running).await else {
            self.hanging.lock().push(running.abort_handle());
            return Err(io::ErrorKind::TimedOut.into());
        };
        ended.map_err(io::Error::other)?
    }

    /// Syncs a new file to verify that the disk has recovered from a failure, before it gets data again. A
    /// plain write would prove nothing, because the page cache accepts writes even for a dead disk.
    pub fn check_recovery(&self, create: impl FnOnce() -> io::Result<File>) -> io::Result<()> {
        let Some(failed_at) = *self.failed_at.lock() else { return Ok(()) };
        let mut probe = create()?;
        probe.write_all(b"probe")?;
        probe.sync_data()?;
        if self.failed_at.lock().take_if(|latest| *latest == failed_at).is_some() {
            tracing::info!("the disk of --cache-dir works again");
        }
        Ok(())
    }

    pub fn note_failure(&self, error: &io::Error) {
        metrics::counter!("eggs_mount_staging_failures_total").increment(1);
        let before = self.failed_at.lock().replace(Instant::now());
        if before.is_none_or(|at| at.elapsed() >= self.grace) {
            let directory = self.directory.display();
            tracing::warn!(%directory, %error, "the disk of --cache-dir is failing; new writes are buffered in memory and in the cluster");
        }
    }
}

/// Returns whether the kernel has failed to write pages of the file since the last call. The kernel may then
/// drop those pages, and return zeros or older bytes.
pub(super) fn has_lost_pages(file: &File) -> bool {
    // SAFETY: the call takes no pointers. The range lies beyond every page, so the call neither writes nor
    // waits.
    let result = unsafe {
        libc::sync_file_range(file.as_raw_fd(), i64::MAX - 1, 1, libc::SYNC_FILE_RANGE_WAIT_BEFORE)
    };
    result != 0 && is_disk_error(&io::Error::last_os_error())
}

/// Returns whether an error comes from a broken or full disk, rather than a wrong path or missing
/// permissions.
pub(crate) fn is_disk_error(error: &io::Error) -> bool {
    use libc::{EBADMSG, EDQUOT, EIO, ENODEV, ENOSPC, ENOTCONN, ENXIO, EROFS, ESTALE, EUCLEAN};
    let numbers = [EBADMSG, EDQUOT, EIO, ENODEV, ENOSPC, ENOTCONN, ENXIO, EROFS, ESTALE, EUCLEAN];
    error.kind() == io::ErrorKind::TimedOut
        || error.raw_os_error().is_some_and(|number| numbers.contains(&number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hung_read_times_out_and_blocks_writes_until_it_finishes() {
        let disk = StagingDisk::new(PathBuf::new(), Duration::from_millis(10));
        let (release, released) = std::sync::mpsc::channel();
        let read = disk.read(move || released.recv().map_err(io::Error::other)).await;
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(!disk.is_usable());
        assert_eq!(disk.reads.available_permits(), READS_MAX - 1);
        release.send(()).unwrap();
        while !disk.is_usable() {
            tokio::task::yield_now().await;
        }
        assert_eq!(disk.reads.available_permits(), READS_MAX);
    }
}
