//! `fsck`: checks every invariant that the cluster can check itself.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use clap::Args;
use eggs_client::{FsckLoans, FsckReport};
use serde::Serialize;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{count, counts};

/// Check the whole cluster's metadata; exit code 1 when something is wrong
///
/// Every shard checks its rows, and every directory must have exactly one name and be connected to the root.
/// The cluster may be in use, so suspected problems are checked again until they are confirmed.
///
/// The check modifies only loans, the references that keep a file stored while other files share its
/// contents. When run by an admin, it recreates missing loans and releases loans that no file needs.
///
/// The number of directories includes deleted directories, which are not reachable from the root.
#[derive(Debug, Args)]
pub struct FsckArgs {
    /// List the buckets too, and report objects among their blocks that belong to no file. Nothing is erased.
    /// Needs the cluster secret
    #[arg(long)]
    buckets: bool,
    #[command(flatten)]
    secret: SecretArgs,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Serialize)]
struct JsonFsckReport {
    clean: bool,
    findings: Vec<JsonFinding>,
    shards_checked: u32,
    rows: u64,
    directories: u64,
    files: u64,
    directories_reached: u64,
    entries: u64,
    orphans: u64,
    /// Number of purged files that are still stored because other files share their contents.
    nameless_files: u64,
    loans_returned: u64,
    loans_restored: u64,
}

#[derive(Debug, Serialize)]
struct JsonFinding {
    invariant: String,
    place: String,
    message: String,
}

impl FsckArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client =
            if self.buckets { &context.daemon(&self.secret).await? } else { context.client().await? };
        let bar = std::io::stderr().is_terminal().then(indicatif::ProgressBar::new_spinner);
        let started = Instant::now();
        let report = client
            .fsck_with_loans(|progress| {
                if let Some(bar) = bar.as_ref().filter(|_| started.elapsed() > Duration::from_secs(1)) {
                    bar.set_message(format!(
                        "{} shards, {} rows, {} directories, {} findings",
                        progress.shards_checked,
                        progress.rows,
                        progress.directories_reached,
                        progress.findings
                    ));
                    bar.tick();
                }
            })
            .await;
        if let Some(bar) = bar {
            bar.finish_and_clear();
        }
        let (mut report, loans) = report?;
        if self.buckets {
            report.findings.extend(client.unknown_objects().await?);
        }
        let out = &context.out;
        if !report.findings.is_empty() {
            out.fail();
        }
        if self.json.json {
            out.json(&json(report, loans))
        } else {
            for finding in &report.findings {
                out.sentence(format_args!("{}: {}: {}", finding.place, finding.invariant, finding.message))?;
            }
            if let Some(counted) = counts([
                (loans.nameless_files, "purged file still in use", "purged files still in use"),
                (loans.restored, "shared reference restored", "shared references restored"),
                (loans.returned, "unused shared reference removed", "unused shared references removed"),
            ]) {
                out.line(format_args!("shared contents: {counted}"))?;
            }
            out.sentence(summary(&report))
        }
    }
}

fn summary(report: &FsckReport) -> String {
    let verdict = match report.findings.len() {
        0 => "clean".to_owned(),
        findings => count(findings as u64, "finding", "findings"),
    };
    format!(
        "{verdict}: {} shards, {} rows, {} ({} reached from the root, {} without a directory entry), {}, {}",
        report.shards_checked,
        report.rows,
        count(report.directories, "directory", "directories"),
        report.directories_reached,
        report.orphans,
        count(report.files, "file", "files"),
        count(report.entries, "entry", "entries")
    )
}

fn json(report: FsckReport, loans: FsckLoans) -> JsonFsckReport {
    let findings = report.findings.into_iter();
    JsonFsckReport {
        clean: findings.len() == 0,
        findings: findings
            .map(|finding| JsonFinding {
                invariant: finding.invariant,
                place: finding.place,
                message: finding.message,
            })
            .collect(),
        shards_checked: report.shards_checked,
        rows: report.rows,
        directories: report.directories,
        files: report.files,
        directories_reached: report.directories_reached,
        entries: report.entries,
        orphans: report.orphans,
        nameless_files: loans.nameless_files,
        loans_returned: loans.returned,
        loans_restored: loans.restored,
    }
}
