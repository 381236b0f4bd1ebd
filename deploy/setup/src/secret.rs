//! Exchanges an invitation for the cluster secret.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use eggs_client::{Client, ClusterSecret, Invitation};
use eggs_daemon::Secret;
use eggs_proto::ClusterId;

use crate::{Error, Result, about, machine};

/// Redeems an invitation, and writes the cluster's secret to `path`, which must not exist.
///
/// # Errors
/// Fails if the invitation was already used or has expired. The invitation is not consumed if the file cannot
/// be created.
pub async fn accept(invitation: &Invitation, path: &Path, timeout: Duration) -> Result<ClusterId> {
    let file = SecretFile::begin(path).map_err(about(path))?;
    let member = invitation.accept(timeout).await?;
    file.finish(&member.secret).map_err(about(path))?;
    if member.is_closed {
        // The local daemons must know that the cluster is closed before they have contacted another host.
        load(path)?.gate().learn_closed();
    }
    Ok(member.cluster)
}

pub(crate) fn load(path: &Path) -> Result<Secret> {
    Secret::load(path).map_err(|error| Error::Refused(error.to_string()))
}

/// Obtains the secret for the services, unless an earlier attempt already did.
pub(crate) async fn obtain(invitation: &Invitation, timeout: Duration) -> Result {
    let state = Path::new(machine::STATE);
    let path = Path::new(machine::SECRET);
    if path.exists() {
        let other = || {
            Error::Refused(format!(
                "{} is the secret of another cluster, which this host already belongs to. {}",
                path.display(),
                machine::after_restore()
            ))
        };
        (load(path)?.trust().authority() == invitation.authority).then_some(()).ok_or_else(other)?;
    } else {
        fs::create_dir_all(state).map_err(about(state))?;
        accept(invitation, path, timeout).await?;
    }
    machine::make_user()?;
    machine::chown_to_service_user(state)
}

/// Undoes [`obtain`].
pub(crate) fn discard() -> Result {
    let path = Path::new(machine::SECRET);
    fs::remove_file(path).map_err(about(path))?;
    Secret::forget_cluster(path);
    Ok(())
}

/// Connects to the cluster with the cluster secret, as the services do.
pub(crate) async fn connect(addresses: &[String], timeout: Duration) -> Result<Client> {
    let secret = ClusterSecret::new(load(Path::new(machine::SECRET))?.to_bytes());
    Ok(Client::builder().addresses(addresses).secret(secret).timeout(timeout).connect().await?)
}

/// A secret file being written. It has a temporary name until it is complete, so that no daemon reads half of
/// it.
struct SecretFile<'a> {
    path: &'a Path,
    temporary: PathBuf,
    file: File,
}

impl SecretFile<'_> {
    fn begin(path: &Path) -> io::Result<SecretFile<'_>> {
        if path.symlink_metadata().is_ok() {
            return Err(io::Error::other("file exists; the secret of a cluster is never replaced"));
        }
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{}", std::process::id()));
        let temporary = PathBuf::from(name);
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        Ok(SecretFile { path, temporary, file })
    }

    /// Writes the secret and moves the file into place. This uses a hard link instead of a rename, so that an
    /// existing file is never replaced.
    fn finish(mut self, secret: &[u8]) -> io::Result<()> {
        writeln!(self.file, "{}", data_encoding::HEXLOWER.encode(secret))?;
        self.file.sync_all()?;
        // State recorded for an earlier cluster does not apply to this one.
        Secret::forget_cluster(self.path);
        fs::hard_link(&self.temporary, self.path)?;
        let folder = self.path.parent().filter(|folder| !folder.as_os_str().is_empty());
        File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for SecretFile<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.temporary);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_secret_loads_and_never_overwrites_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        drop(SecretFile::begin(&path).unwrap());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0, "an invitation that was refused");
        SecretFile::begin(&path).unwrap().finish(&[7; 32]).unwrap();
        assert_eq!(Secret::load(&path).unwrap().to_array(), [7; 32]);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        assert!(SecretFile::begin(&path).is_err_and(|error| error.to_string().contains("file exists")));

        // Another process was faster.
        let late = directory.path().join("late");
        let begun = SecretFile::begin(&late).unwrap();
        fs::write(&late, "other").unwrap();
        assert!(begun.finish(&[8; 32]).is_err());
        assert_eq!(fs::read_to_string(&late).unwrap(), "other");
    }
}
