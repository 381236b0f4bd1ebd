//! The file of a journal. All calls block, and none syncs.
//!
//! A file's name consists of a hash of the mountpoint and a random number. The process that writes a journal
//! keeps the file locked, so a journal that can be locked has no living writer.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufReader, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use eggs_client_core::holds::{JournalContents, JournalEncoder, JournalTask};
use eggs_proto::pb;
use eggs_wire::entropy;

/// The extension of a file that is written before it replaces the journal.
const DRAFT: &str = "new";
/// Encoded records are written to the file once they reach this size.
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct JournalFile {
    directory: PathBuf,
    pub path: PathBuf,
    owner: pb::JournalOwner,
    /// The locked file at `path`, if that exists.
    file: Option<File>,
    encoder: JournalEncoder,
}

impl JournalFile {
    /// Chooses a name for a new journal. The file is created by the first task.
    pub fn new(directory: PathBuf, owner: pb::JournalOwner) -> JournalFile {
        let path = directory.join(format!("{}{:016x}", name_prefix(&owner), entropy()));
        JournalFile { directory, path, owner, file: None, encoder: JournalEncoder::default() }
    }

    /// Takes over the journal that a dead process with the same owner has left, and returns its contents.
    pub fn adopt(&mut self) -> io::Result<Option<JournalContents>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };
        check_private(&self.directory)?;
        let prefix = name_prefix(&self.owner);
        let mut adopted = None;
        for entry in entries {
            let entry = entry?;
            let has_prefix = entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes());
            if !has_prefix || !entry.file_type()?.is_file() {
                continue;
            }
            let path = entry.path();
            let Some(file) = lock_abandoned(&path)? else { continue };
            let Some(contents) = self.inspect(&path, &file)? else { continue };
            if adopted.is_some() {
                tracing::warn!(journal = %path.display(), "a second journal is left for the next process");
                continue;
            }
            self.path = path;
            self.file = Some(file);
            adopted = Some(contents);
        }
        Ok(adopted)
    }

    /// Returns the contents of an abandoned file if they should be replayed. Removes a file that has nothing to
    /// replay.
    fn inspect(&self, path: &Path, file: &File) -> io::Result<Option<JournalContents>> {
        if path.extension().is_some_and(|extension| extension == DRAFT) {
            return fs::remove_file(path).map(|()| None);
        }
        let contents = JournalContents::read(BufReader::new(file));
        let journal = path.display();
        if let Some(difference) = contents.owner.as_ref().and_then(|owner| difference(owner, &self.owner)) {
            tracing::warn!(%journal, "a journal is not replayed, because it belongs to {difference}; remove it if that mount will not return");
            return Ok(None);
        }
        if let Some(damage) = &contents.damage {
            tracing::warn!(%journal, %damage, "the journal is damaged; only the changes before the damage are replayed");
        }
        if contents.unfinished() == 0 {
            return fs::remove_file(path).map(|()| None);
        }
        Ok(Some(contents))
    }

    pub fn perform(&mut self, task: JournalTask) -> io::Result<()> {
        match task {
            JournalTask::Append(records) => {
                let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
                // Appending to a file that was deleted, for example with the whole cache, would protect nothing.
                if file.metadata()?.nlink() == 0 {
                    return Err(io::Error::other("the file was deleted"));
                }
                write_records(file, &mut self.encoder, Vec::new(), &records)
            }
            JournalTask::Replace(records) => {
                let draft = self.path.with_extension(DRAFT);
                self.replace(&draft, &records).inspect_err(|_| _ = fs::remove_file(&draft))
            }
            JournalTask::Remove => {
                if self.file.is_some() && fs::exists(&self.path)? {
                    fs::remove_file(&self.path)?;
                }
                self.file = None;
                Ok(())
            }
        }
    }

    fn replace(&mut self, draft: &Path, records: &[pb::JournalRecord]) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        check_private(&self.directory)?;
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(draft)?;
        file.try_lock()?;
        let mut encoder = JournalEncoder::default();
        let mut start = Vec::new();
        encoder.encode(&self.owner, &mut start);
        write_records(&file, &mut encoder, start, records)?;
        fs::rename(draft, &self.path)?;
        self.file = Some(file);
        self.encoder = encoder;
        Ok(())
    }
}

fn name_prefix(owner: &pb::JournalOwner) -> String {
    format!("{}-", &blake3::hash(&owner.mountpoint).to_hex()[..16])
}

/// Describes the owner of another mount's journal. Returns `None` if that owner is this mount.
fn difference(found: &pb::JournalOwner, own: &pb::JournalOwner) -> Option<&'static str> {
    let differences = [
        (found.version != own.version, "another version of EggsFS"),
        (found.cluster != own.cluster, "another cluster, or to this cluster before it was restored"),
        (found.user != own.user, "another login"),
        (found != own, "a mount of another directory"),
    ];
    differences.into_iter().find_map(|(differs, owner)| differs.then_some(owner))
}

/// Fails if another user could read the journals in `directory`, or could put a journal there.
fn check_private(directory: &Path) -> io::Result<()> {
    let metadata = fs::metadata(directory)?;
    if metadata.uid() == rustix::process::geteuid().as_raw() && metadata.mode() & 0o077 == 0 {
        return Ok(());
    }
    Err(io::Error::other("the directory must belong to the mount's user, and have the mode 0700"))
}

/// Opens and locks a file. Returns `None` if a living process is using it.
fn lock_abandoned(path: &Path) -> io::Result<Option<File>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    match file.try_lock() {
        Err(fs::TryLockError::WouldBlock) => return Ok(None),
        locked => locked?,
    }
    // A living writer unlocks a file after it has replaced or removed that file.
    Ok((file.metadata()?.nlink() > 0).then_some(file))
}

/// Writes the bytes in `buffer`, followed by the frames of `records`.
fn write_records(
    mut file: &File,
    encoder: &mut JournalEncoder,
    mut buffer: Vec<u8>,
    records: &[pb::JournalRecord],
) -> io::Result<()> {
    for record in records {
        encoder.encode(record, &mut buffer);
        if buffer.len() >= BUFFER_BYTES {
            file.write_all(&buffer)?;
            buffer.clear();
        }
    }
    file.write_all(&buffer)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use eggs_proto::pb::journal_record::Body;

    use super::*;

    fn owner() -> pb::JournalOwner {
        pb::JournalOwner { user: "ann".to_owned(), mountpoint: "/mnt".into(), ..Default::default() }
    }

    fn journal_with_a_change(directory: &Path) -> JournalFile {
        let op = Some(pb::WriteOp { op: Some(pb::write_op::Op::Unlink(pb::Unlink::default())) });
        let change = pb::JournalChange { number: 1, op, ..Default::default() };
        let bodies = [Body::Write(pb::JournalWrite::default()), Body::Change(change)];
        let records = bodies.map(|body| pb::JournalRecord { shard: 1, body: Some(body) });
        let mut journal = JournalFile::new(directory.to_owned(), owner());
        journal.perform(JournalTask::Replace(records.into())).unwrap();
        journal
    }

    #[test]
    fn journal_is_adopted_only_by_its_owner_after_its_writer_has_gone() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("journal");
        let is_adopted = |owner| JournalFile::new(directory.clone(), owner).adopt().unwrap().is_some();
        let writer = journal_with_a_change(&directory);
        assert_eq!(fs::metadata(&writer.path).unwrap().mode() & 0o077, 0);
        assert!(!is_adopted(owner()));
        drop(writer);
        assert!(!is_adopted(pb::JournalOwner { version: 9, ..owner() }));
        assert!(!is_adopted(pb::JournalOwner { cluster: "other".into(), ..owner() }));
        assert!(!is_adopted(pb::JournalOwner { user: "bob".to_owned(), ..owner() }));
        assert!(!is_adopted(pb::JournalOwner { mountpoint: "/other".into(), ..owner() }));
        assert!(!is_adopted(pb::JournalOwner { path: "/other".into(), ..owner() }));
        assert!(is_adopted(owner()));
    }

    #[test]
    fn shared_directory_and_deleted_file_are_errors() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("journal");
        let mut journal = journal_with_a_change(&directory);
        fs::remove_file(&journal.path).unwrap();
        assert!(journal.perform(JournalTask::Append(Vec::new())).is_err());
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o770)).unwrap();
        assert!(journal.perform(JournalTask::Replace(Vec::new())).is_err());
        assert!(journal.adopt().is_err());
    }
}
