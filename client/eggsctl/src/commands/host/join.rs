//! How a new host gets into a cluster: `host invite` on a host that is in it, then `host join` on the new one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use eggs_client::Invitation;
use eggs_trees::About;
use eggs_trees::path::quoted;

use crate::cli::SecretArgs;
use crate::cluster::close_advice;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::output::{complain, hex};

#[derive(Debug, Args)]
pub struct HostInvite {
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Args)]
pub struct HostJoin {
    /// The line that `eggsctl host invite` has printed
    #[arg(value_name = "LINE")]
    line: String,
    /// Where to write the cluster's secret. There must be no such file yet
    #[arg(long, value_name = "FILE")]
    secret_file: PathBuf,
}

impl HostInvite {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let invitation = client.invite_host().await?;
        context.out.line(invitation.to_line())?;
        context.out.flush()?;
        if !client.is_closed() {
            complain(&close_advice(&context.global.shuckle()));
        }
        if io::stdout().is_terminal() {
            complain(
                "This line lets one host in, within an hour. Type there: eggsctl host join LINE --secret-file /var/lib/eggsfs/secret",
            );
        }
        Ok(())
    }
}

impl HostJoin {
    pub async fn run(self, context: &Context) -> Outcome {
        let invitation = Invitation::parse(&self.line)?;
        let path = &self.secret_file;
        // The invitation works once, so everything else that may fail comes first.
        let file = SecretFile::begin(path).about(path.display())?;
        let timeout = context.global.timeout();
        let member = context.patiently(&invitation.addresses, timeout, invitation.accept(timeout)).await?;
        file.finish(&member.secret).about(path.display())?;
        if member.is_closed {
            // The daemons here must know it before they have heard from another host.
            let secret = eggs_daemon::Secret::load(path).map_err(|error| Failure::refused("", error))?;
            secret.gate().learn_closed();
        }
        context.out.line(next_steps(&member.cluster.to_string(), path, &invitation.addresses))
    }
}

/// What people do next.
fn next_steps(cluster: &str, path: &Path, addresses: &[String]) -> String {
    let file = quoted(path.as_os_str().as_encoded_bytes());
    format!(
        "{file} has the secret of cluster {cluster}\n\
         next, on this host:\n  \
           chown eggsfs: {file}\n  \
           in /etc/eggsfs, set `peers` (shuckle.toml) and `shuckle` (the others) to the addresses of all hosts, this one's too; the others: {addresses:?}\n  \
           in each file there, set `listen` and `advertise` to this host's own address\n  \
           start the services"
    )
}

/// The file of a secret, under another name until it is whole, so that no daemon reads half of it.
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

    /// Links the file instead of renaming it, since that replaces nothing.
    fn finish(mut self, secret: &[u8]) -> io::Result<()> {
        writeln!(self.file, "{}", hex(secret))?;
        self.file.sync_all()?;
        // What was known of an earlier cluster does not hold for this one.
        eggs_daemon::Secret::forget_cluster(self.path);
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
    fn a_secret_that_was_received_can_be_loaded_and_replaces_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        drop(SecretFile::begin(&path).unwrap());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0, "an invitation that was refused");
        SecretFile::begin(&path).unwrap().finish(&[7; 32]).unwrap();
        assert_eq!(eggs_daemon::Secret::load(&path).unwrap().to_array(), [7; 32]);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        assert!(SecretFile::begin(&path).is_err_and(|error| error.to_string().contains("file exists")));

        // Another process was faster.
        let late = directory.path().join("late");
        let begun = SecretFile::begin(&late).unwrap();
        fs::write(&late, "other").unwrap();
        assert!(begun.finish(&[8; 32]).is_err());
        assert_eq!(fs::read_to_string(&late).unwrap(), "other");
    }

    #[test]
    fn golden_next_steps() {
        let addresses = ["eggs1:5000".to_owned(), "eggs2:5000".to_owned()];
        assert_eq!(
            next_steps("07", Path::new("/var/lib/eggsfs/secret"), &addresses),
            "/var/lib/eggsfs/secret has the secret of cluster 07\n\
             next, on this host:\n  \
               chown eggsfs: /var/lib/eggsfs/secret\n  \
               in /etc/eggsfs, set `peers` (shuckle.toml) and `shuckle` (the others) to the addresses of all hosts, this one's too; the others: [\"eggs1:5000\", \"eggs2:5000\"]\n  \
               in each file there, set `listen` and `advertise` to this host's own address\n  \
               start the services"
        );
    }
}
