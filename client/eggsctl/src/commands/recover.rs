//! `recover`: lets the last host of a cluster continue without the hosts that are permanently lost.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use eggs_embedded::{Fates, LastHost, LastHostError};
use serde::Serialize;

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{Out, count, table};

/// Recover the metadata from one host when most hosts are permanently lost
///
/// A cluster that has lost most of its hosts can neither read nor write, although the last host still has the
/// metadata. This command lets that host continue alone.
///
/// Stop the services of the host and run the command there. Without options it lists the hosts that the
/// cluster had. With --lost it prints what would happen; add --yes to do it.
///
/// The last changes before the loss may be missing. Never start the lost hosts again with their old data.
///
/// Example: eggsctl recover /var/lib/eggsfs --lost eggs2 --lost eggs3
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The data directory of this host, with the directories shuckle, shard and crossdir
    #[arg(value_name = "DIR")]
    data: PathBuf,
    /// The name of a permanently lost host; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    lost: Vec<String>,
    /// Perform the recovery, instead of printing what would happen
    #[arg(long, requires = "lost")]
    yes: bool,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Serialize)]
struct JsonRecover {
    hosts: Vec<JsonHost>,
    /// Total number of entries in all replication logs on this host.
    entries: u64,
    /// Number of replication groups that have a majority without the lost hosts.
    live: usize,
    /// Number of replication groups that have no majority and survive only on this host. They resume service
    /// if `recovered` is true.
    alone: usize,
    /// Number of replication groups that have no majority and also survive on other hosts.
    elsewhere: usize,
    /// Number of replication groups that have no majority and in which this host has no vote.
    no_vote: usize,
    recovered: bool,
}

#[derive(Debug, Serialize)]
struct JsonHost {
    /// The host's name, or empty for this host.
    name: String,
    groups: usize,
    lost: bool,
}

impl RecoverArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let on_data = |error| match error {
            LastHostError::Io(error) => CommandFailure::io(self.data.display(), &error),
            LastHostError::UnknownHost { ref host, .. } | LastHostError::NotLost { ref host, .. } => {
                CommandFailure::refused(host, &error)
            }
            error => CommandFailure::refused(self.data.display(), error),
        };
        let host = LastHost::open(&self.data).await.map_err(on_data)?;
        let lost: BTreeSet<String> = self.lost.iter().cloned().collect();
        host.check_lost(&lost).await.map_err(on_data)?;
        let votes = host.votes();
        let fates = host.fates(&lost);
        let entries = host.entries();
        let is_alone = votes.keys().eq([&None]);
        let recovered = self.yes && fates.alone > 0;
        if recovered {
            host.go_on_alone(&lost).map_err(on_data)?;
        }
        let hosts: Vec<JsonHost> = votes
            .into_iter()
            .map(|(name, groups)| JsonHost {
                lost: name.as_ref().is_some_and(|name| lost.contains(name)),
                name: name.unwrap_or_default(),
                groups,
            })
            .collect();
        let out = &context.out;
        if self.json.json {
            let Fates { live, alone, elsewhere, no_vote, .. } = fates;
            out.json(&JsonRecover { hosts, entries, live, alone, elsewhere, no_vote, recovered })
        } else if is_alone {
            out.sentence("No other host has a vote here, so nothing has to be recovered. Start the services of this host.")
        } else if lost.is_empty() {
            print_hosts(out, &hosts, entries)
        } else {
            print_fates(out, &self.data, &fates, &lost, recovered)
        }
    }
}

fn print_hosts(out: &Out, hosts: &[JsonHost], entries: u64) -> Outcome {
    let rows = hosts.iter().map(|host| {
        let name = if host.name.is_empty() { "(this one)" } else { &host.name };
        [name.to_owned(), host.groups.to_string()]
    });
    out.line(table(["HOST", "GROUPS"], &[1], rows))?;
    out.line(format_args!("The logs on this host contain {}.", count(entries, "entry", "entries")))?;
    out.sentence("Specify the permanently lost hosts with --lost, to see what can be recovered.")
}

fn print_fates(out: &Out, data: &Path, fates: &Fates, lost: &BTreeSet<String>, recovered: bool) -> Outcome {
    let names = lost.iter().map(String::as_str).collect::<Vec<_>>().join(" and ");
    if fates.live > 0 {
        out.sentence(format_args!(
            "{} a majority without {names}, so no recovery is needed.",
            groups_have(fates.live)
        ))?;
    }
    if fates.elsewhere > 0 {
        let others = fates.others.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        out.sentence(format_args!(
            "{} no majority, and also replicas on {others}. They are left unchanged, since only one host can recover them, and the other may have newer changes. Run this command on the other host as well, without --lost. Continue on the host whose logs have more entries: move the other host's data out of its data directory, and add that host to --lost.",
            groups_have(fates.elsewhere)
        ))?;
    }
    if fates.no_vote > 0 {
        out.sentence(format_args!(
            "{} no majority, and cannot be recovered from this host: it is not a voting member of them, or has only part of their data.",
            groups_have(fates.no_vote)
        ))?;
    }
    if recovered {
        out.sentence(format_args!(
            "Recovered {} from the data of this host. Start its services, then run `eggsctl fsck`. Never start {names} with their old \
             data.",
            count(fates.alone as u64, "group", "groups")
        ))
    } else if fates.alone > 0 {
        out.sentence(format_args!(
            "{} no majority, and the only remaining replicas are on this host. With --yes they are recovered from the data in {}:",
            groups_have(fates.alone),
            data.display()
        ))?;
        out.sentence("- The last changes may be missing, if they had not reached this host.")?;
        out.sentence(format_args!(
            "- File contents may be lost with the disks of {names}. With three hosts and the default policies, this affects all files over 64 KiB. Afterwards, `eggsctl verify -r / --history` lists the affected files."
        ))?;
        out.sentence(format_args!(
            "- {names} must never be started again with their old data: that would create two conflicting clusters."
        ))
    } else {
        out.line("There is nothing to recover here.")
    }
}

fn groups_have(number: usize) -> String {
    count(number as u64, "group has", "groups have")
}
