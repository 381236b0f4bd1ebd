//! The mount of one volume: runs `eggsctl mount` until the volume is unstaged or the mounter ends.

use std::io::{self, BufRead as _, BufReader, PipeReader, PipeWriter, Read as _, Write as _};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use eggs_daemon::CancellationToken;
use eggs_mount::HeldConnection;
use parking_lot::Mutex;

use super::Args;
use crate::node::state::{Folder, StagedVolumeRecord};

/// A mount process that does not report for this long is replaced. Filesystem calls wait equally long for a
/// process that cannot reach the cluster.
const GRACE: Duration = Duration::from_secs(60);
/// Delay between attempts to mount.
const PAUSE: Duration = Duration::from_secs(2);
const LINE_BYTES_MAX: u64 = 16 << 10;
/// Maximum length of a failure reason, which must fit into one message to the plugin.
const REASON_CHARS_MAX: usize = 400;
/// The prefix of the error line that `eggsctl` prints when it fails.
const FAILURE: &str = "eggsctl: ";

#[derive(Debug)]
pub(super) struct MountedVolume {
    pub folder: Folder,
    pub held: HeldConnection,
    pub stop: CancellationToken,
    /// The reason why the volume's last mount process failed.
    pub reason: Arc<Mutex<String>>,
}

impl MountedVolume {
    pub async fn run(self: Arc<Self>, args: Arc<Args>) {
        while !self.stop.is_cancelled() {
            if let Err(error) = self.mount(&args).await {
                tracing::error!(key = self.folder.key, %error, "cannot run eggsctl mount");
                *self.reason.lock() = shortened(&format!("cannot run {}: {error}", args.eggsctl.display()));
            }
            self.stop.run_until_cancelled(tokio::time::sleep(PAUSE)).await;
        }
    }

    async fn mount(&self, args: &Args) -> io::Result<()> {
        let Some(record) = self.folder.read()? else {
            self.stop.cancel();
            return Ok(());
        };
        let (reader, log) = io::pipe()?;
        let id = record.id.clone();
        let reason = Arc::clone(&self.reason);
        // The thread that relays the log exits once every process that has the pipe open has exited.
        std::thread::Builder::new().name("eggs-log".to_owned()).spawn(move || relay(reader, &id, &reason))?;
        let command = |program: &Path| self.command(program, args, &record, &log);
        let status =
            eggs_mount::keep_mounted(command, args.eggsctl.clone(), GRACE, &self.held, &self.stop).await?;
        tracing::info!(volume = record.id, %status, "the mount process exited");
        Ok(())
    }

    fn command(
        &self,
        program: &Path,
        args: &Args,
        record: &StagedVolumeRecord,
        log: &PipeWriter,
    ) -> io::Result<Command> {
        let mut command = Command::new(program);
        command.args(["mount", "--process=kept", "--allow-other"]);
        command.arg("--cache-dir").arg(&args.cache_dir);
        // The cache size is a property of the cache directory, so all mounts share it.
        if !record.flags.iter().any(|flag| flag == "--no-cache") {
            command.args(args.cache_size.iter().map(|size| format!("--cache-size={size}")));
        }
        let is_of_volume = |flag: &str| record.flags.iter().any(|own| name(own) == name(flag));
        command.args(args.mount_args.iter().filter(|flag| !is_of_volume(flag))).args(&record.flags);
        command.args(record.is_read_only.then_some("--read-only"));
        command.arg("--").arg(self.folder.mountpoint()).arg(&record.path);
        command.env("EGGS_LOGIN_FILE", self.folder.login()).env_remove("EGGS_SECRET_FILE");
        command.stderr(log.try_clone()?);
        Ok(command)
    }
}

fn name(flag: &str) -> &str {
    flag.split_once('=').map_or(flag, |(name, _)| name)
}

fn shortened(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(REASON_CHARS_MAX).collect()
}

/// Copies the log output of a volume's mount processes to this process's log, and stores their last failure
/// message in `reason`.
fn relay(log: PipeReader, id: &str, reason: &Mutex<String>) {
    let mut log = BufReader::new(log);
    let mut bytes = Vec::new();
    while log.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes).is_ok_and(|length| length > 0) {
        let line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        if line.starts_with(FAILURE) || line.starts_with("error: ") {
            *reason.lock() = shortened(&line);
        }
        let _ = writeln!(io::stderr(), "{id}: {line}");
        bytes.clear();
    }
}
