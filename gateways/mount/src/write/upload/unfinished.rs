//! Preserves written bytes that are not published under a name (MT-21).
//!
//! Bytes are *parked* while the mount needs them, in a version that is in no directory. They are *buried* if
//! they will never be published, which places them among the deleted files of their directory, or of its
//! nearest existing ancestor.

use bytes::Bytes;
use eggs_client::{ClientError, Death};
use eggs_mount_core::Errno;
use eggs_mount_core::file::draft::{Origin, Part, Source};
use eggs_mount_core::file::plan::{Contents, Plan, WINDOW_BYTES};
use eggs_proto::limits::NAME_BYTES_MAX;

use super::{UploadStream, VersionUpload};
use crate::backend::errors::{MountCallError, is_transient};
use crate::write::sources::{ContentSources, StoredVersion};
use crate::write::staging::overflow::OverflowChunk;

/// Maximum number of names to try when saving contents as a deleted file. Each name may be taken by an
/// existing file.
const NAMES_MAX: u32 = 100;
/// The name given to a chunk of staged data that is moved to the cluster (parked). The name is visible only
/// among deleted files, and only while a host runs 0.3.0 or earlier.
const CHUNK_NAME: &[u8] = b".eggs-staged";

impl VersionUpload {
    /// Finishes a stream as a version that can be read and shared. This waits for the cluster, because there
    /// is no other copy of the data.
    pub async fn park(&self, stream: &mut UploadStream) -> Result<StoredVersion, ClientError> {
        let client = &self.shared.client;
        loop {
            match stream.writer.park().await {
                Ok(Some(parked)) => return Ok(StoredVersion::parked(client, parked)),
                Err(error) if stream.writer.has_failed() => return Err(error),
                Err(error) if is_transient(&error) => self.wait(&error).await,
                // Fall back to a deleted file, because the shard may reach the required feature level
                // slightly later than the cluster.
                Err(error) => {
                    tracing::warn!(file = %self.name(), %error, "cannot store written data as a temporary version; keeping it as a deleted file");
                    break;
                }
                Ok(None) => break,
            }
        }
        let death = self.bury(stream).await?;
        Ok(StoredVersion::temporary(client, death, &self.shared.tasks))
    }

    /// Moves a chunk of staged data, which the local disk did not accept, from memory to the cluster.
    pub async fn park_chunk(mut self, chunk: &OverflowChunk) -> Result<(), Errno> {
        // A writer needs a name, which the file may not have.
        self.place.name = Bytes::from_static(CHUNK_NAME);
        let repeatable = Contents::Plan(Plan::new(Vec::new()));
        while let Err(error) = self.try_park_chunk(chunk).await {
            if !self.tries_again(&repeatable, &error).await {
                tracing::warn!(%error, "neither the disk of --cache-dir nor the cluster accepts written data");
                return Err(if error.errno() == Errno::NOSPC { Errno::NOSPC } else { Errno::IO });
            }
        }
        Ok(())
    }

    async fn try_park_chunk(&self, chunk: &OverflowChunk) -> Result<(), MountCallError> {
        let size = chunk.bytes_in_memory();
        let room = self.shared.room(size, &self.moved).await?;
        let mut stream = self.write(&Plan::new(Vec::new()), Some(room)).await?;
        for start in (0..size).step_by(WINDOW_BYTES as usize) {
            let bytes = chunk.read(start..size.min(start + WINDOW_BYTES), &self.shared.recent).await?;
            stream.writer.write(&bytes).await?;
            self.moved.note();
        }
        chunk.set_parked(self.park(&mut stream).await?);
        Ok(())
    }

    /// Stores contents where they can be undeleted, and reports the location. `path` is the path of the
    /// file's directory, with a trailing slash.
    pub async fn bury_all(mut self, contents: Contents, stream: Option<UploadStream>, path: String) {
        let place = self.place.clone();
        // Save the contents next to the name that users know, where they will look, rather than in a
        // hard-linked file's hidden directory.
        self.anchored = None;
        let buried = match contents {
            Contents::Stream(_) => self.bury_stream(&contents, stream, &path).await,
            Contents::Plan(_) => self.bury_nearby(&contents, &path).await,
        };
        match buried {
            Ok(path) => {
                tracing::warn!(file = %self.name(), path, "not published; the written data can be restored with undelete");
                self.shared.keep(&place, &path);
            }
            Err(error) => {
                tracing::error!(directory = path, file = %self.name(), %error, "not published; the written data is lost");
                self.shared.warnings.send_modify(|warnings| warnings.unfinished_count += 1);
            }
        }
    }

    /// Saves streamed contents as a deleted file. A stream is bound to the directory in which it started. If
    /// that directory does not accept the file, the streamed bytes are stored as an unnamed version (parked),
    /// and a new file is made from them.
    async fn bury_stream(
        &mut self,
        rest: &Contents,
        stream: Option<UploadStream>,
        path: &str,
    ) -> Result<String, MountCallError> {
        let mut stream = self.finish(rest, stream).await?;
        if stream.directory == self.place.directory {
            match self.bury(&mut stream).await {
                Ok(death) => return Ok(path_of(&death, path)),
                Err(error) if stream.writer.has_failed() => return Err(error.into()),
                Err(error) => {
                    tracing::debug!(%error, "cannot save a stream as a deleted file in its directory");
                }
            }
        }
        let whole =
            Part { range: 0..stream.writer.written(), source: Source { origin: Origin::Base, at: 0 } };
        self.sources = ContentSources::of(self.park(&mut stream).await?);
        drop(stream);
        self.bury_nearby(&Contents::Plan(Plan::new(vec![whole])), path).await
    }

    /// Saves contents as a deleted file in the file's directory, or failing that in the directory now at
    /// `path`, or in an ancestor. Returns the path for `undelete`.
    async fn bury_nearby(&mut self, contents: &Contents, path: &str) -> Result<String, MountCallError> {
        let mut buried = self.write_and_bury(contents).await.map(|death| path_of(&death, path));
        // Make the file private, because other users may have access to the fallback directories.
        self.given.new.mode &= 0o700;
        // In an ancestor directory, the plain name would hide an unrelated file that was deleted there.
        let name_above = dead_name(&self.place.name, 1);
        for above in path.rmatch_indices('/').map(|(slash, _)| &path[..=slash]) {
            if !buried.as_ref().is_err_and(has_lost_directory) {
                break;
            }
            if above != path {
                self.place.name = name_above.clone();
            }
            if self.move_to(above).await {
                buried = self.write_and_bury(contents).await.map(|death| path_of(&death, above));
            }
        }
        // Fall back to the mounted directory, found by its inode, because a user with grants may not know the
        // path that it was moved to.
        let top = self.shared.shown.borrow().directory;
        if let Some(top) = top.filter(|_| buried.as_ref().is_err_and(has_lost_directory)) {
            self.place.directory = top;
            self.place.name = name_above;
            buried =
                self.write_and_bury(contents).await.map(|death| path_of(&death, &format!("inode {top}/")));
        }
        buried
    }

    /// Switches to the directory at `path`, and returns whether it exists.
    async fn move_to(&mut self, path: &str) -> bool {
        self.place.directory = loop {
            match self.shared.client.directory(path).await {
                Ok(found) => break found.inode(),
                Err(error) if is_transient(&error) => self.wait(&error).await,
                Err(_) => return false,
            }
        };
        true
    }

    async fn write_and_bury(&mut self, contents: &Contents) -> Result<Death, MountCallError> {
        loop {
            let buried = match self.finish(contents, None).await {
                Ok(mut written) => self.bury(&mut written).await.map_err(MountCallError::Cluster),
                Err(failure) => Err(failure),
            };
            match buried {
                Err(failure) if self.tries_again(contents, &failure).await => {}
                buried => return buried,
            }
        }
    }

    /// Adds a file to the deleted entries of its directory, under the first name that is free.
    async fn bury(&self, written: &mut UploadStream) -> Result<Death, ClientError> {
        let mut taken = 0;
        loop {
            match written.writer.bury(dead_name(&self.place.name, taken)).await {
                Err(error) if error.is_exists() && taken < NAMES_MAX => taken += 1,
                buried => return buried,
            }
        }
    }
}

fn has_lost_directory(failure: &MountCallError) -> bool {
    matches!(failure, MountCallError::Cluster(error) if error.is_not_found() || error.is_outside_grants())
}

fn path_of(death: &Death, directory: &str) -> String {
    format!("{directory}{}", String::from_utf8_lossy(&death.name))
}

/// Returns a name for contents that are saved as a deleted file. `taken` is the number of names already
/// tried.
fn dead_name(name: &[u8], taken: u32) -> Bytes {
    let suffix = match taken {
        0 => String::new(),
        1 => ".unfinished".to_owned(),
        _ => format!(".{taken}.unfinished"),
    };
    let name = &name[..name.len().min(NAME_BYTES_MAX - suffix.len())];
    [name, suffix.as_bytes()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_file_names_are_distinct_and_within_the_length_limit() {
        for (taken, expected) in (0..).zip(["a", "a.unfinished", "a.2.unfinished"]) {
            assert_eq!(dead_name(b"a", taken), expected);
            assert_eq!(dead_name(&[b'a'; NAME_BYTES_MAX], taken).len(), NAME_BYTES_MAX);
        }
    }
}
