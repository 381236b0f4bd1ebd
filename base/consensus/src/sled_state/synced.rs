//! Notices when sled's file could not be written.
//!
//! sled syncs its file every few seconds, and continues if that fails. The kernel reports a failure once
//! through each open handle of the file, and never through one that is opened later, so the next start could
//! not know. Therefore a handle of our own is open as long as sled's, and is synced too.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use crate::last_run;

pub(crate) struct Synced {
    file: Arc<File>,
    /// The store's directory, with the mark that vouches for the file.
    directory: PathBuf,
    syncing: Option<JoinHandle<io::Result<()>>>,
}

impl Synced {
    pub(crate) fn open(file: &Path, directory: &Path) -> io::Result<Synced> {
        Ok(Synced { file: Arc::new(File::open(file)?), directory: directory.to_owned(), syncing: None })
    }

    /// Begins to sync in a thread, unless one is still doing so.
    ///
    /// # Errors
    /// If the last sync failed.
    pub(crate) fn begin(&mut self) -> io::Result<()> {
        if self.syncing.as_ref().is_some_and(|syncing| !syncing.is_finished()) {
            return Ok(());
        }
        self.end()?;
        let (file, directory) = (Arc::clone(&self.file), self.directory.clone());
        // The process may be killed before the result is looked at.
        let sync = move || file.sync_data().inspect_err(|_| last_run::write_failed(&directory));
        self.syncing = Builder::new().name("state-sync".to_owned()).spawn(sync).ok();
        Ok(())
    }

    fn end(&mut self) -> io::Result<()> {
        let syncing = self.syncing.take().map(JoinHandle::join);
        syncing.unwrap_or(Ok(Ok(()))).unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
    }

    /// Syncs the file for the last time.
    ///
    /// # Errors
    /// If something that was written until now is not durable.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.end()?;
        self.file.sync_all()
    }
}
