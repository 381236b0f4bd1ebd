//! `backup`: shows the metadata backups, triggers a backup, and configures a bucket for backups.

mod verify;

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use eggs_client::Client;
use eggs_cloud::Address;
use eggs_proto::backups::KEEP_DEFAULT;
use eggs_proto::text::{duration, short_duration};
use eggs_proto::{Time, pb};
use eggs_report::{BackupBucket, BackupPlace, Backups, Wait, heard_map};
use eggs_trees::times::{self, typed_duration};
use jiff::tz::TimeZone;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{size, table};
use crate::progress::ProgressLine;
use crate::prompt;

const QUIET_FOR: Duration = Duration::from_secs(60);

/// Show and manage the backups from which `eggsctl restore` restores a cluster
///
/// The cluster automatically backs up its metadata to three of its disks, with a lag of about 10 s. A bucket
/// can store the backups too, together with the contents of all files, with a lag of about 10 minutes. The
/// bucket alone is then enough to restore the cluster.
#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Print where the backups are, how old each is, and the result of the last trial restore
    #[command(visible_aliases = ["ls", "list"])]
    Status(JsonFlag),
    /// Back up to every backup location now, and wait until all are done
    Now(BackupCommonArgs),
    /// Run a trial restore alongside the running cluster; exit code 1 if the backup fails it
    ///
    /// Rebuilds the metadata from the newest backup in a scratch directory, runs fsck on that copy, and
    /// checks that the cluster has the blocks that the backup refers to. No blocks are erased in the
    /// meantime. `eggsctl backup status` shows the last result. This command needs the cluster secret, so run
    /// it on a host.
    Verify(verify::BackupVerify),
    /// Keep backups in a bucket, with the contents of all files
    ///
    /// The cluster must already serve the bucket as a disk: start it with `--disk BUCKET:CLOUD`, and with
    /// EGGS_BUCKET_KEY in its environment. If the bucket already stores the backups, this only changes
    /// --keep. Example: eggsctl backup add s3://bucket/prefix
    Add(BackupAdd),
    /// Stop backing up to the bucket, and delete the backups in it. The bucket remains a disk of the cluster
    #[command(visible_alias = "remove")]
    Rm(BackupRm),
}

#[derive(Debug, Args)]
struct BackupCommonArgs {
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Args)]
struct BackupAdd {
    /// s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or gs://BUCKET/PREFIX
    #[arg(value_name = "BUCKET")]
    bucket: Address,
    /// How long to keep a backup after the next one was made, from 1h to 366d [default: 7d, or as it is]
    #[arg(long, value_name = "DURATION", value_parser = typed_duration)]
    keep: Option<Duration>,
    /// Confirm that the bucket's key is saved outside the cluster, instead of being asked
    #[arg(long)]
    yes: bool,
    /// Accept a bucket that is not encrypted. Anyone who can read it gets all names and contents
    #[arg(long)]
    plain: bool,
    #[command(flatten)]
    common: BackupCommonArgs,
}

#[derive(Debug, Args)]
struct BackupRm {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    common: BackupCommonArgs,
}

impl BackupArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            BackupCommand::Status(json) => print(context, &heard_map(context.client().await?).await?, json),
            BackupCommand::Now(BackupCommonArgs { json, secret }) => {
                let client = context.admin(&secret).await?;
                let map = wait(context, client).until_backed_up().await?;
                print(context, &map, json)
            }
            BackupCommand::Verify(verify) => verify.run(context).await,
            BackupCommand::Add(add) => add.run(context).await,
            BackupCommand::Rm(rm) => rm.run(context).await,
        }
    }
}

impl BackupAdd {
    async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.common.secret).await?;
        let map = heard_map(client).await?;
        let address = self.bucket.to_string();
        let bucket = BackupBucket::find(&map, &address)?;
        if !bucket.is_place {
            self.confirm(&bucket).await?;
        }
        let present = map.backup_settings.and_then(|settings| settings.bucket);
        let present = present.map(|bucket| Duration::from_nanos(bucket.keep_ns));
        let keep = self.keep.or(present).unwrap_or(KEEP_DEFAULT);
        client.add_backup_bucket(bucket.id, keep).await?;
        if !bucket.others.is_empty() {
            context.out.remark(format_args!(
                "warning: some of the copies may be stored in {}, which a restore would then also need; `eggsctl disk drain` empties a bucket",
                bucket.others.join(", ")
            ));
        }
        let mut words = format!("{address} keeps each backup for {}", duration(keep.as_secs()));
        if !bucket.is_place {
            words.push_str(
                ". The contents of all files are now being copied there; `eggsctl backup now` waits until that is finished",
            );
        }
        report(context, client, self.common.json, &words).await
    }

    async fn confirm(&self, bucket: &BackupBucket) -> Outcome {
        let refused = |why: &str| Err(CommandFailure::refused(&self.bucket, why));
        if !bucket.is_encrypted && !self.plain {
            return refused(
                "it is not encrypted, so anyone who can read it would see all file names and contents: serve a new prefix with EGGS_BUCKET_KEY set, or use --plain",
            );
        }
        if !bucket.is_encrypted || self.yes {
            return Ok(());
        }
        let question = format!(
            "Nothing in {} can be restored without EGGS_BUCKET_KEY. Is it saved outside this cluster?",
            self.bucket
        );
        if std::io::stdin().is_terminal() && prompt::yes(&question).await? {
            return Ok(());
        }
        refused(
            "nothing there can be restored without EGGS_BUCKET_KEY: save it outside this cluster, and confirm that with --yes",
        )
    }
}

impl BackupRm {
    async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.common.secret).await?;
        let has_bucket =
            client.cluster_map().await?.backup_settings.is_some_and(|settings| settings.bucket.is_some());
        // If there is no bucket, skip the confirmation and let the cluster report the error.
        if has_bucket && !self.is_confirmed().await? {
            return Err(CommandFailure::refused(
                "",
                "this permanently deletes all backups in the bucket: confirm that with --yes",
            ));
        }
        client.remove_backup_bucket().await?;
        report(context, client, self.common.json, "backups are no longer stored in a bucket").await
    }

    async fn is_confirmed(&self) -> Outcome<bool> {
        Ok(self.yes
            || std::io::stdin().is_terminal()
                && prompt::yes("Permanently delete all backups in the bucket?").await?)
    }
}

/// Returns a helper that waits for a backup and reports its progress. Without a terminal, a backup of normal
/// duration prints no progress, so that cron has nothing to mail.
fn wait<'a>(context: &CommandContext, client: &'a Client) -> Wait<'a> {
    let quiet_for = if std::io::stderr().is_terminal() { Duration::ZERO } else { QUIET_FOR };
    let began = Instant::now();
    let mut line = ProgressLine::start();
    Wait::new(client, context.global.wait_timeout()).on_progress(move |left| {
        if began.elapsed() >= quiet_for {
            line.say(left);
        }
    })
}

/// Prints the result of a change: `words`, or the new state if JSON was requested.
async fn report(context: &CommandContext, client: &Client, json: JsonFlag, words: &str) -> Outcome {
    if json.json { print(context, &client.cluster_map().await?, json) } else { context.out.line(words) }
}

fn print(context: &CommandContext, map: &pb::ClusterMapReply, json: JsonFlag) -> Outcome {
    let not_yet = || CommandFailure::refused("", "backups are not available until all hosts are upgraded");
    let backups = Backups::of(map).ok_or_else(not_yet)?;
    if json.json { context.out.json(&backups) } else { context.out.line(text(&backups, &TimeZone::system())) }
}

fn text(backups: &Backups, zone: &TimeZone) -> String {
    let time = |at: Option<u64>| at.map_or_else(|| "-".to_owned(), |at| times::local(Time(at), zone));
    let mut lines = vec![format!("backups      {}", backups.text)];
    for place in &backups.places {
        let Some(keep) = place.keep_seconds else { continue };
        let protection = if place.encrypted { "encrypted" } else { "not encrypted" };
        let complete = place
            .complete_at_ns
            .map_or("not complete yet".to_owned(), |at| format!("complete up to {}", time(Some(at))));
        lines.push(format!(
            "bucket       {protection}; keeps each backup for {}; contents {complete}",
            duration(keep)
        ));
    }
    lines.push(match &backups.drill {
        None => "verified     never: `eggsctl backup verify` tries a restore".to_owned(),
        Some(drill) => {
            let outcome =
                drill.problem.as_ref().map_or("passed".to_owned(), |problem| format!("failed: {problem}"));
            format!("verified     {} ago, from {}: {outcome}", duration(drill.age_seconds), drill.place)
        }
    });
    if !backups.places.is_empty() {
        let row = |place: &BackupPlace| {
            let age = place.age_seconds.map_or_else(|| "-".to_owned(), short_duration);
            let problem = place.problem.as_deref().unwrap_or(if place.late { "late" } else { "" });
            [
                place.name.clone(),
                age,
                time(place.cut_ns),
                time(place.oldest_cut_ns),
                size(place.bytes),
                problem.to_owned(),
            ]
        };
        let header = ["PLACE", "AGE", "NEWEST", "OLDEST", "METADATA", "PROBLEM"];
        lines.push(format!("\n{}", table(header, &[1, 4], backups.places.iter().map(row))));
    }
    lines.join("\n")
}
