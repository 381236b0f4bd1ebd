//! The file in which a registry replica keeps its browser sessions across restarts.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::SessionFacts;

const NAME: &str = "dashboard-sessions.json";

#[derive(Debug)]
pub(super) struct SessionFile {
    directory: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredSession {
    pub token_hash: String,
    /// The session's access token (pass), signed with a key that no daemon accepts.
    pub pass: String,
    #[serde(flatten)]
    pub facts: SessionFacts,
}

impl SessionFile {
    pub fn in_directory(directory: &Path) -> SessionFile {
        SessionFile { directory: directory.to_owned() }
    }

    /// Returns the stored sessions. A file that cannot be read only makes its users log in again.
    pub fn read(&self) -> Vec<StoredSession> {
        let path = self.directory.join(NAME);
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(sessions) => sessions,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "cannot read the sessions; browsers must log in again");
                Vec::new()
            }
        }
    }

    /// Replaces the stored sessions durably. If they cannot be written, for example to a full disk, this removes
    /// the file instead, so that a revoked session cannot come back.
    pub fn replace(&self, sessions: &[StoredSession]) -> io::Result<()> {
        if let Err(error) = self.write(sessions) {
            tracing::warn!(%error, "cannot store the sessions; browsers must log in again after a restart");
            self.remove()?;
        }
        File::open(&self.directory)?.sync_all()
    }

    fn write(&self, sessions: &[StoredSession]) -> io::Result<()> {
        // Only the owner may read a temporary file, and the renamed file keeps that mode.
        let mut new = tempfile::NamedTempFile::with_prefix_in(NAME, &self.directory)?;
        new.write_all(&serde_json::to_vec(sessions)?)?;
        new.as_file().sync_all()?;
        new.persist(self.directory.join(NAME))?;
        Ok(())
    }

    fn remove(&self) -> io::Result<()> {
        match fs::remove_file(self.directory.join(NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}
