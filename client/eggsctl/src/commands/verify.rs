//! `verify`: reads every block of files, including parity, and reports everything that differs from what was
//! written.

use std::collections::BTreeMap;
use std::sync::Arc;

use clap::{ArgAction, Args};
use eggs_client::{Finding, Verified};
use eggs_proto::Time;
use eggs_trees::{ClusterPath, Disks, Error, Event, TreePath, Verification, VerifyOptions, glob, times};
use jiff::tz::TimeZone;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{count, extend, json_time, size, with_path};
use crate::spans::{disk_message, json_block};

/// Maximum number of findings, and of unverified paths, that the JSON document lists. The totals count all of
/// them.
const FINDINGS_MAX: usize = 10_000;

/// Read and check every block of files
///
/// Reads all blocks of every file, including parity blocks, and checks the CRCs of cells, blocks, spans and
/// the file, and that the parity matches the data. Damage is printed, and reported to the registry so that it
/// is repaired. A file stays readable while enough of its blocks are intact; otherwise it is called "lost".
///
/// Prints every bad block of a file that is named. With -r it prints one line for each damaged file, and with
/// --verbose also its blocks.
///
/// The exit code is 0 if everything could be verified and nothing is wrong, else 1.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  eggsctl verify /data/f\n  eggsctl verify -r / --history --json\n  eggsctl verify -rv /data\n  eggsctl verify -r /data --report=false"
)]
pub struct VerifyArgs {
    /// Verify directories and everything in them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Verify deleted files and earlier versions too. A path may then name a deleted file or directory.
    /// Entries that `mv` or `publish` moved out of a directory are verified at their new location, so only /
    /// covers all of history
    #[arg(long)]
    history: bool,
    /// Report missing and damaged blocks to the registry
    #[arg(long, default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set, value_name = "BOOL")]
    report: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// Files and directories
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

/// The arrays of the JSON document.
#[derive(Default)]
struct JsonLists {
    findings: Vec<Value>,
    refused: Vec<Value>,
}

impl VerifyArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let disks = Disks::of(client.cluster_map().await?);
        let view = client.at(Time::ZERO);
        let paths = if self.history {
            glob::expand_deleted(&view, &self.paths).await?
        } else {
            glob::expand(&view, &self.paths).await?
        };
        let json = self.json.json;
        let each = !self.recursive || context.global.verbose > 0;
        let lists = Arc::new(Mutex::new(JsonLists::default()));
        let filled = lists.clone();
        let dates = client.clone();
        let zone = TimeZone::system();
        let trees = context.printing(client, move |out, event| {
            let (path, verified, died_at) = match event {
                Event::Verified { path, verified } => (path, verified, None),
                Event::VerifiedVersion { path, died_at, verified } => (path, verified, Some(died_at)),
                Event::NotVerified { path, error } if json => {
                    filled.lock().add_refusal(path, error);
                    return Ok(());
                }
                _ => return Ok(()),
            };
            if verified.findings.is_empty() {
                return Ok(());
            }
            out.fail();
            if json {
                filled.lock().add_findings(path, died_at, verified, &disks);
                return Ok(());
            }
            let until =
                died_at.map(|at| format!(" (in history, until {})", times::local(dates.date_of(at), &zone)));
            let until = until.unwrap_or_default();
            let lines = if each {
                verified.findings.iter().map(|finding| words(finding, &disks)).collect()
            } else {
                vec![file_message(verified)]
            };
            for line in lines {
                out.named_line("", &path.to_bytes(), None, format!("{until}{line}").as_bytes())?;
            }
            out.flush()
        });
        let (progress, shown) = crate::progress::start();
        let options =
            VerifyOptions::new().recursive(self.recursive).history(self.history).no_repair(!self.report);
        let sum = context.out.summary(trees.progress(&progress).verify(&paths, &options).await)?;
        drop(shown);
        if json {
            context.out.json(&lists.lock().document(&sum))
        } else {
            context.out.sentence(last_line(&sum))
        }
    }
}

impl JsonLists {
    fn add_findings(&mut self, path: &TreePath, died_at: Option<Time>, verified: &Verified, disks: &Disks) {
        for Finding { span, block, kind, message } in
            verified.findings.iter().take(FINDINGS_MAX - self.findings.len())
        {
            let mut document = json!({ "span": span, "kind": kind, "message": message });
            if let Some((index, service, block)) = *block {
                document["block"] = json_block(disks, service.0, block.0);
                document["block"]["index"] = index.into();
            }
            if let Some(died_at) = died_at {
                extend(&mut document, json!({ "died_at": json_time(died_at), "died_at_ns": died_at.0 }));
            }
            self.findings.push(with_path(&path.to_bytes(), document));
        }
    }

    fn add_refusal(&mut self, path: &TreePath, error: &Error) {
        if self.refused.len() < FINDINGS_MAX {
            let reason = CommandFailure::from(error.clone()).reason();
            self.refused.push(with_path(&path.to_bytes(), json!({ "reason": reason })));
        }
    }

    fn document(&self, sum: &Verification) -> Value {
        json!({
            "files": sum.files,
            "files_wrong": sum.files_damaged,
            "files_lost": sum.files_lost,
            "bytes": sum.bytes,
            "spans": sum.spans,
            "blocks": sum.blocks,
            "block_bytes": sum.block_bytes,
            "faults": sum.faults,
            "findings": self.findings,
            "not_verified": sum.refused,
            "refused": self.refused,
        })
    }
}

fn last_line(sum: &Verification) -> String {
    let files = |files| count(files, "file", "files");
    let faults = format!("{} in {}", count(sum.faults, "fault", "faults"), files(sum.files_damaged));
    let mut end = match (sum.faults, sum.files_lost) {
        (0, _) if sum.files == 0 && sum.refused > 0 => String::new(),
        (0, _) => "nothing is wrong".to_owned(),
        (_, 0) => format!("{faults}, no data lost"),
        (_, lost) => format!("{faults}, data lost in {}", files(lost)),
    };
    if sum.may_come_back {
        end += ", unless the unreachable disks come back online";
    }
    if sum.refused > 0 {
        end += if end.is_empty() { "" } else { "; " };
        end += &format!("NOT VERIFIED: {} refused", sum.refused);
    }
    let bytes = size(sum.bytes);
    let block_bytes = size(sum.block_bytes);
    let spans = count(sum.spans, "span", "spans");
    let blocks = count(sum.blocks, "block", "blocks");
    format!("{}, {bytes} in {spans}; {blocks}, {block_bytes} with parity: {end}", files(sum.files))
}

fn words(finding: &Finding, disks: &Disks) -> String {
    let mut words = String::new();
    if let Some(span) = finding.span {
        words += &format!(": span at {span}");
    }
    if let Some((index, service, block)) = finding.block {
        words += &format!(": block {index} ({block}) on {service}{}", disk_message(disks, service.0));
    }
    format!("{words}: {}: {}", finding.kind, finding.message)
}

/// Summarizes a file's findings by kind, as in `: faults: 1 corrupt, 2 missing`.
fn file_message(verified: &Verified) -> String {
    let mut kinds = BTreeMap::<&str, u64>::new();
    for finding in &verified.findings {
        *kinds.entry(finding.kind).or_default() += 1;
    }
    let counted: Vec<String> = kinds.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    let lost = match (verified.lost, kinds.contains_key("unreachable")) {
        (false, _) => "",
        (true, false) => "; DATA IS LOST",
        (true, true) => "; DATA IS LOST unless the unreachable disks come back online",
    };
    format!(": faults: {}{lost}", counted.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_message_counts_findings_by_kind() {
        let finding = |kind| Finding { span: None, block: None, kind, message: String::new() };
        let findings = ["missing", "corrupt", "missing"].map(finding).to_vec();
        let mut verified = Verified { findings, ..Verified::default() };
        assert_eq!(file_message(&verified), ": faults: 1 corrupt, 2 missing");
        verified.lost = true;
        assert!(file_message(&verified).ends_with("; DATA IS LOST"));
        verified.findings.push(finding("unreachable"));
        assert!(file_message(&verified).ends_with("unless the unreachable disks come back online"));
    }
}
