//! `restore`: restores a cluster whose metadata is lost, from its disks or from a bucket.

mod report;

use std::ffi::{OsStr, OsString};
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{OsStringValueParser, PathBufValueParser, TypedValueParser as _};
use eggs_backup::{BackupLine, Error, PreparedRestore, RestoreProgress};
use eggs_cloud::Address;
use eggs_trees::times::{self, Typed};

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::global::{DEFAULT_DATA, data_directory};
use crate::in_mount::InMount;
use crate::{prompt, restoring};
use eggs_trees::path::quoted;

/// Restore a cluster whose metadata is lost, from the backups on its disks or in a bucket
///
/// Stop what is left of the cluster, and list all its disks that are on this machine, its bucket, or both.
/// Everything is restored as of one instant: files, history, versions, snapshots, object locks, policies,
/// quotas, users and grants. The result is a new cluster of one host, which takes over the disks and the
/// bucket. The old cluster can never use them again.
///
/// The command first checks the whole backup, and prints what it will do. Without --yes it then asks for
/// confirmation, or exits if there is no terminal. If it is interrupted, run it again. A bucket needs its
/// credentials and EGGS_BUCKET_KEY in the environment.
///
/// To rehearse a restore, or to fetch a file from an older backup, add --read-only and a new --data
/// directory. The cluster can keep running meanwhile.
///
/// Example: eggsctl restore /mnt/a /mnt/b /mnt/c /mnt/d --data /srv/eggs
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The directory of a disk, or a bucket, as in s3://bucket/prefix. Empty directories and dead disks are
    /// skipped
    #[arg(value_name = "DISK", required = true, value_parser = OsStringValueParser::new().try_map(place))]
    places: Vec<RestoreSourceArg>,
    #[arg(long, env = "EGGS_DATA", value_name = "DIR", help = format!("Data directory of the restored cluster. Any data of the old cluster in it is moved to a subdirectory [default: {}]", DEFAULT_DATA), value_parser = PathBufValueParser::new().try_map(eggs_daemon::args::folder))]
    data: Option<PathBuf>,
    /// Restore the last backup up to this time, instead of the newest: 2h (ago), 'yesterday 18:00', RFC 3339.
    /// Only a bucket keeps old backups
    #[arg(long, value_name = "TIME", value_parser = Typed::parse)]
    at: Option<Typed>,
    /// The secret of the old cluster, with which logins and access keys stay valid
    /// [default: secret in the data directory, else a new one]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Create a read-only cluster, and change nothing on the disks or in the bucket
    #[arg(long, requires = "data")]
    read_only: bool,
    /// The line of backups to restore, if several lines have diverged. The command lists them in that case
    #[arg(long, value_name = "N")]
    line: Option<usize>,
    /// Restore without asking for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    cloud: eggs_cloud::Settings,
}

#[derive(Debug, Clone)]
enum RestoreSourceArg {
    Disk(PathBuf),
    Bucket(Address),
}

impl RestoreArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let progress = RestoreProgress::default();
        let prepared = self.prepare(context, &progress).await?;
        let plan = prepared.plan().clone();
        let out = &context.out;
        if !self.json.json {
            out.line(report::plan(&plan, times::now()))?;
            out.flush()?;
        }
        let is_confirmed = self.is_confirmed().await?;
        if is_confirmed {
            restoring::with_progress(&progress, prepared.commit(&progress)).await?;
        }
        match (self.json.json, is_confirmed) {
            (true, _) => out.json(&report::json(&plan, &self.cloud, is_confirmed)),
            (false, true) => out.line(report::next_steps(&plan, &self.cloud)),
            (false, false) => out.line("Nothing was changed. Add --yes to restore."),
        }
    }

    /// Prepares the restore. If several series (lines) of backups have diverged, asks the user to choose one.
    async fn prepare(
        &self,
        context: &CommandContext,
        progress: &RestoreProgress,
    ) -> Outcome<PreparedRestore> {
        let mut restore = self.request()?;
        let preparing = async {
            match restore.prepare(progress).await {
                Err(Error::SeveralLines(lines)) if self.may_ask() => Ok(Err(lines)),
                prepared => prepared.map(Ok),
            }
        };
        match restoring::with_progress(progress, preparing).await? {
            Ok(prepared) => return Ok(prepared),
            Err(lines) => restore.line = Some(ask_for_line(context, &lines).await?),
        }
        Ok(restoring::with_progress(progress, restore.prepare(progress)).await?)
    }

    fn may_ask(&self) -> bool {
        !self.yes && !self.json.json && std::io::stdin().is_terminal()
    }

    /// Returns whether a path was probably meant as a file in the cluster.
    fn is_no_disk(&self, path: &Path) -> bool {
        self.data.is_none() && InMount::find_local(path.as_os_str()).is_some() || !path.is_dir()
    }

    fn request(&self) -> Outcome<eggs_backup::RestoreOptions> {
        let mut disks = Vec::new();
        let mut addresses = Vec::new();
        for place in self.places.iter().cloned() {
            match place {
                RestoreSourceArg::Disk(path) => disks.push(path),
                RestoreSourceArg::Bucket(address) => addresses.push(address),
            }
        }
        if let Some(first) =
            disks.first().filter(|_| addresses.is_empty() && disks.iter().all(|path| self.is_no_disk(path)))
        {
            let path = quoted(first.as_os_str().as_encoded_bytes());
            let reason = format!(
                "not the directory of a disk: `restore` recovers a lost cluster. `eggsctl undelete {path}` brings back a deleted file, and `eggsctl log {path}` lists its older versions"
            );
            return Err(CommandFailure::refused(first.display(), reason));
        }
        let at =
            self.at.as_ref().map(|at| at.past(times::now())).transpose().map_err(CommandFailure::Usage)?;
        let buckets = eggs_embedded::open_buckets(&addresses, &self.cloud)
            .map_err(|why| CommandFailure::refused("", why))?;
        let data = data_directory(self.data.as_deref())?;
        Ok(eggs_backup::RestoreOptions {
            data,
            disks,
            buckets,
            at,
            secret_file: self.secret_file.clone(),
            line: self.line,
            is_read_only: self.read_only,
        })
    }

    /// Returns whether the restore may proceed, asking the user if necessary. Returns false if confirmation
    /// is needed but the user cannot be asked.
    async fn is_confirmed(&self) -> Outcome<bool> {
        if self.read_only || !self.may_ask() {
            return Ok(self.yes || self.read_only);
        }
        if prompt::yes("Restore the cluster?").await? {
            Ok(true)
        } else {
            Err(CommandFailure::refused("", "not confirmed: nothing was changed"))
        }
    }
}

async fn ask_for_line(context: &CommandContext, lines: &[BackupLine]) -> Outcome<usize> {
    context.out.sentence(
        "There are several diverging backup histories, and each may contain changes that the others lack:",
    )?;
    lines.iter().try_for_each(|line| context.out.line(format_args!("  {line}")))?;
    context.out.flush()?;
    for line in lines {
        if prompt::yes(&format!("Take line {}?", line.number)).await? {
            return Ok(line.number);
        }
    }
    Err(CommandFailure::refused("", "no backup history was chosen: nothing was changed"))
}

/// Parses a `DISK` argument for clap. A bucket may also be written in the syntax of `up --disk`.
fn place(typed: OsString) -> Result<RestoreSourceArg, String> {
    if !Address::is_meant(typed.as_encoded_bytes()) {
        return Ok(RestoreSourceArg::Disk(typed.into()));
    }
    let text = OsStr::to_string_lossy(&typed);
    eggs_embedded::bucket(&text).or_else(|_| text.parse()).map(RestoreSourceArg::Bucket)
}
