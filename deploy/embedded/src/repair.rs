//! Repairs a data directory before a start, if what it has lost can be recovered or rebuilt.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use eggs_daemon::DataDirectory;
use eggs_daemon::directory::{self, Lock, Problem};
use eggs_proto::ClusterId;

use crate::error::{StartError, refused};
use crate::layout::ClusterLayout;
use crate::{copies, stores};

/// Maximum number of bytes read from the secret file. This is enough to show that a longer file is not the
/// secret.
const SECRET_BYTES_MAX: u64 = 4096;

/// Repairs the data directory. Changes nothing unless it contains a cluster with a majority of its stores.
pub(crate) fn repair(data: &Path) -> Result<(), StartError> {
    let Some(manifest) = copies::manifest(data) else { return Ok(()) };
    let layout = ClusterLayout::remembered(data, &manifest);
    if stores::lost(&layout).is_some() {
        return Ok(());
    }
    let files = copies::lost(data);
    if let Some((_, copy)) = files.iter().find(|(file, _)| file.name == "secret") {
        refuse_new_secret(&data.join("secret"), copy)?;
    }
    let has_copy = files.iter().any(|(file, _)| file.name == "FORMAT");
    let label = if has_copy { None } else { missing_label(&layout)? };
    let unlabelled = stores::unlabelled(&layout);
    if files.is_empty() && label.is_none() && unlabelled.is_empty() {
        return Ok(());
    }
    let _lock = Lock::take(data)?;
    for (file, bytes) in files {
        let path = data.join(file.name);
        file.write(data, &bytes).map_err(|error| StartError::Io { path: path.clone(), error })?;
        tracing::warn!(file = %path.display(), "a file was missing or damaged, and was restored from its copies");
    }
    if let Some(cluster) = label {
        directory::label(data, "embedded", cluster)?;
    }
    unlabelled.iter().try_for_each(|store| put_aside(store))
}

/// Refuses an invalid secret file that is not a remnant of the old secret. The user may have been trying to
/// replace a leaked secret, so the old one must not be restored.
fn refuse_new_secret(path: &Path, copy: &[u8]) -> Result<(), StartError> {
    let mut found = Vec::new();
    let is_read =
        File::open(path).and_then(|file| file.take(SECRET_BYTES_MAX).read_to_end(&mut found)).is_ok();
    // Ignore zero bytes, which a crash can leave. Also ignore the case of the hex digits, which only says
    // whether the cluster is closed.
    let mut bytes = found.iter().enumerate().filter(|(_, byte)| **byte != 0);
    if !is_read || bytes.all(|(at, byte)| copy.get(at).is_some_and(|old| old.eq_ignore_ascii_case(byte))) {
        return Ok(());
    }
    let why = "it does not contain a valid secret. To set a new secret, write 64 hexadecimal digits into the file (docs/operate/access.md#a-new-secret). To keep the old secret, delete the file, and the next start restores it";
    Err(refused(path, why))
}

/// Returns the cluster ID recorded in the metadata stores, if the top-level `FORMAT` file is missing. The ID
/// is all that is needed to recreate that file.
fn missing_label(layout: &ClusterLayout) -> Result<Option<ClusterId>, StartError> {
    let of_host = |host| DataDirectory::peek(&layout.folder(host).join("shuckle"), "shuckle").ok().flatten();
    match DataDirectory::peek(&layout.data, "embedded").map_err(|error| error.problem) {
        Err(Problem::Foreign { .. }) => Ok((0..layout.hosts).find_map(of_host)),
        Err(Problem::Damaged | Problem::NotOurs) => Err(refused(
            &layout.data,
            "its FORMAT file is damaged: delete it, and the next start writes it again",
        )),
        _ => Ok(None),
    }
}

/// Moves a metadata store's directory aside to make way for a new one, which is rebuilt from the other hosts.
/// A replica whose log has lost its ID must never vote again (DA-6).
fn put_aside(store: &Path) -> Result<(), StartError> {
    let name = |n: u32| store.with_extension(format!("damaged-{n}"));
    let aside: PathBuf = (1..=u32::MAX).map(name).find(|aside| !aside.exists()).unwrap_or_else(|| name(0));
    if let Err(error) = std::fs::rename(store, &aside) {
        let why = format!(
            "its FORMAT file is lost, and the directory cannot be renamed ({error}): empty it, and it will be rebuilt from the other hosts"
        );
        return Err(refused(store, why));
    }
    tracing::warn!(folder = %aside.display(), "a metadata store has lost its FORMAT file: its directory was renamed, and the store will be rebuilt from the other hosts");
    Ok(())
}
