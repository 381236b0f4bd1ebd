//! `disk`: lists, adds, replaces, drains and removes disks, and sets their flags.

use clap::{Args, Subcommand};
use eggs_client::Client;
use eggs_proto::{flags, pb};
use eggs_report::{
    FlagChange, cost_of_losses, disks, heard_map, later_cost_of_losses, offered_redundancy, redundancy,
    risk_of_losses, root_policies,
};
use eggs_rules::hardware::LOSSES_MAX;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::prompt::{accept_risks, is_interactive};
use crate::tables::{self, disk_table, sort_disks};

/// List, add, replace, drain and remove disks
#[derive(Debug, Args)]
#[command(visible_alias = "disks")]
pub struct DiskArgs {
    #[command(subcommand)]
    command: DiskCommand,
}

#[derive(Debug, Subcommand)]
enum DiskCommand {
    /// List disks with their space, flags and problems, and the progress of those that are being drained
    ///
    /// Example: eggsctl disk ls
    #[command(visible_alias = "list")]
    Ls(JsonFlag),
    /// Add disks to this host
    ///
    /// Waits until this host can safely stop, updates the settings, restarts the disk service, and waits
    /// until the disks are served. Requires root. Example: eggsctl disk add /disks/3
    Add {
        /// An empty directory (the class defaults to FLASH), or a bucket, as in s3://bucket/prefix:CLOUD
        #[arg(value_name = "PATH[:CLASS]", required = true)]
        disks: Vec<eggs_setup::Disk>,
        /// Restart immediately, even if files may be unreadable in the meantime
        #[arg(long)]
        now: bool,
        /// Show the files that would be written, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Replace a disk of this host
    ///
    /// Adds the new disk, moves or rebuilds the blocks of the old one, and takes the old one off the list.
    /// Requires root, and can be repeated. Example: eggsctl disk replace /disks/1
    Replace {
        /// The old disk, by its id or its directory
        #[arg(value_name = "DISK")]
        old: String,
        /// The directory of the new disk; add :HDD for a hard disk [default: the directory and class of the old
        /// disk, if that disk is lost]
        #[arg(value_name = "PATH[:CLASS]")]
        new: Option<eggs_setup::Disk>,
        /// Remove the old disk even if it is only unresponsive, or other disks are down too. Do not wait
        /// until this host can safely stop
        #[arg(short, long)]
        yes: bool,
        /// Show the files that would be written, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Drain working disks: they take no new blocks, and the janitor moves their blocks to other disks
    ///
    /// A block is copied before it is removed, and layouts adapt to the remaining drives. You can undo this
    /// until you run `disk forget`. Example: eggsctl disk drain 0x00c0ffee00c0ffee --wait; later: eggsctl disk
    /// drain 0x00c0ffee00c0ffee --undo
    Drain {
        #[command(flatten)]
        chosen: DiskSelectionArgs,
        /// Put drained or removed disks back into use; blocks that were moved stay where they are
        #[arg(long, conflicts_with = "wait")]
        undo: bool,
        /// Wait until they are empty, indefinitely unless --timeout is given
        #[arg(long)]
        wait: bool,
    },
    /// Remove disks that are permanently lost or cannot be trusted: their blocks are rebuilt on other disks
    ///
    /// The janitor automatically rebuilds the blocks of a disk that has been down for --lost-after, but uses
    /// that disk again if it returns. A removed disk no longer counts towards redundancy and is no longer
    /// read, so use `disk drain` for a disk that works. `disk drain --undo` puts it back into use. Example:
    /// eggsctl disk remove 0x00c0ffee00c0ffee --wait
    #[command(visible_aliases = ["rm", "decommission"])]
    Remove {
        #[command(flatten)]
        chosen: DiskSelectionArgs,
        /// Wait until all of their blocks are rebuilt, indefinitely unless --timeout is given
        #[arg(long)]
        wait: bool,
    },
    /// Take drained or removed disks off the list
    ///
    /// The disks must be down or lost, and have no blocks left to rebuild. Until then `disk ls` shows them,
    /// so that you do not overlook pending repairs. A disk that comes back later counts as a new one. If a
    /// disk is off the list, or was removed and is empty, the next `eggsctl up` creates a new disk in its
    /// empty or missing directory. Example: eggsctl disk forget 0x00c0ffee00c0ffee
    Forget(DiskSelectionArgs),
    /// Choose how many drives may be lost at the same time
    ///
    /// Applies to all files without a policy `span`. Their parity is increased automatically, but reduced
    /// only by `eggsctl restripe`. Example: eggsctl disk set-losses 1
    SetLosses {
        /// 0 to 8, or auto to choose by the number of drives: 1 with two or three drives, and 2 with more
        #[arg(value_name = "N", value_parser = losses)]
        losses: Losses,
        /// Do not ask for confirmation if files would have less redundancy, or take more space
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Set and clear flags of disks: NO_READ, NO_WRITE, DECOMMISSIONED
    ///
    /// Example: eggsctl disk set-flags /disks/03 --set NO_WRITE
    SetFlags {
        #[command(flatten)]
        chosen: DiskSelectionArgs,
        /// Flags to set, separated by commas
        #[arg(long, value_name = "FLAG,…", value_delimiter = ',', value_parser = flag)]
        set: Vec<u32>,
        /// Flags to clear
        #[arg(long, value_name = "FLAG,…", value_delimiter = ',', value_parser = flag)]
        clear: Vec<u32>,
    },
}

/// The disks that a command applies to.
#[derive(Debug, Args)]
struct DiskSelectionArgs {
    /// Disks, by the id that `eggsctl disk ls` prints, by HOST:/PATH, or by the directory if only one disk
    /// has it
    #[arg(value_name = "DISK", required_unless_present = "host")]
    disks: Vec<String>,
    /// All disks of this host
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Do not ask for confirmation if files would have less redundancy. With `remove`, also remove disks that
    /// are readable, or several disks together
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

/// The number of drive losses to tolerate, or `None` for the default for the current drives.
#[derive(Debug, Clone, Copy)]
struct Losses(Option<u32>);

fn losses(text: &str) -> Result<Losses, String> {
    match text.parse() {
        Ok(losses @ ..=LOSSES_MAX) => Ok(Losses(Some(losses))),
        _ if text == "auto" => Ok(Losses(None)),
        _ => Err(format!("use 0 to {LOSSES_MAX}, or auto")),
    }
}

fn flag(text: &str) -> Result<u32, String> {
    match text.to_ascii_uppercase().replace('-', "_").as_str() {
        "NO_READ" => Ok(flags::NO_READ),
        "NO_WRITE" => Ok(flags::NO_WRITE),
        "DECOMMISSIONED" => Ok(flags::DECOMMISSIONED),
        _ => Err(format!(
            "unknown flag '{text}'; use NO_READ, NO_WRITE or DECOMMISSIONED (the cluster sets the others)"
        )),
    }
}

impl DiskArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            DiskCommand::Ls(list) => {
                let map = heard_map(context.client().await?).await?;
                print(context, map, &[], list.json)
            }
            DiskCommand::Add { disks, now, dry_run } => {
                tables::name_missing(&disks);
                let adding = tables::setup(context).adding_disks(disks).await?;
                change(context, if now { adding.at_once() } else { adding }, dry_run).await
            }
            DiskCommand::Replace { old, new, yes, dry_run } => {
                tables::name_missing(new.as_slice());
                change(context, tables::setup(context).replacing_disk(&old, new, !yes).await?, dry_run)
                    .await?;
                context.out.sentence(if dry_run {
                    "would empty the old disk, and remove it from the disk list"
                } else {
                    "the old disk was removed from the disk list, and can be unplugged"
                })
            }
            DiskCommand::Drain { chosen, undo: true, .. } => {
                chosen.change(context, 0, flags::DECOMMISSIONED | flags::NO_READ, false).await.map(drop)
            }
            DiskCommand::Drain { chosen, wait, .. } => {
                let ids = chosen.change(context, flags::DECOMMISSIONED, 0, false).await?;
                until_empty(context, &ids, wait).await
            }
            DiskCommand::Remove { chosen, wait } => {
                let ids =
                    chosen.change(context, flags::DECOMMISSIONED | flags::NO_READ, 0, !chosen.yes).await?;
                until_empty(context, &ids, wait).await
            }
            DiskCommand::Forget(chosen) => chosen.forget(context).await,
            DiskCommand::SetLosses { losses, yes, secret } => {
                let client = context.admin(&secret).await?;
                let map = heard_map(client).await?;
                // Only warn about the later cost of more redundancy when run interactively, and not in a
                // script.
                let later_cost = losses.0.and_then(|losses| later_cost_of_losses(&map, losses));
                if let Some(warning) = later_cost.filter(|_| is_interactive()) {
                    crate::output::complain(&format!("warning: {warning}"));
                }
                let cost = cost_of_losses(&map, losses.0).filter(|_| is_interactive());
                accept_risks(risk_of_losses(&map, losses.0).or(cost).as_slice(), yes).await?;
                client.set_losses(losses.0).await?;
                redundancy(&heard_map(client).await?).map_or(Ok(()), |text| context.out.sentence(text))
            }
            DiskCommand::SetFlags { chosen, set, clear } => {
                let all = |flags: &[u32]| flags.iter().fold(0, |all, flag| all | flag);
                let set = all(&set);
                let clear = all(&clear);
                if set | clear == 0 {
                    return Err(CommandFailure::Usage(
                        "nothing to change: specify --set or --clear".to_owned(),
                    ));
                }
                if set & clear != 0 {
                    return Err(CommandFailure::Usage("a flag cannot be both set and cleared".to_owned()));
                }
                chosen.change(context, set, clear, false).await.map(drop)
            }
        }
    }
}

impl DiskSelectionArgs {
    /// Sets and clears flags, and returns the ids of the disks. If `is_careful` is true, fails when removing
    /// the disks may lose files.
    async fn change(
        &self,
        context: &CommandContext,
        set: u32,
        clear: u32,
        is_careful: bool,
    ) -> Outcome<Vec<u64>> {
        let client = context.admin(&self.secret).await?;
        let map = heard_map(client).await?;
        let ids = self.ids(&map)?;
        if is_careful {
            disks::check_removal(&map, &ids)?;
        }
        self.accept(client, &map, &ids, set, clear).await?;
        client.set_flags(&ids, set, clear).await?;
        print(context, client.cluster_map().await?, &ids, self.json.json)?;
        context.out.flush()?;
        Ok(ids)
    }

    async fn accept(
        &self,
        client: &Client,
        map: &pb::ClusterMapReply,
        ids: &[u64],
        set: u32,
        clear: u32,
    ) -> Outcome {
        let change = FlagChange::of(map, &root_policies(client, map).await, ids, set, clear);
        match &change.refusal {
            Some(why) => Err(CommandFailure::refused("", why)),
            None => accept_risks(&change.risks(), self.yes || self.json.json).await,
        }
    }

    async fn forget(&self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let map = heard_map(client).await?;
        let ids = self.ids(&map)?;
        // A disk that was written off as lost counts towards the redundancy target until it is removed from
        // the list with `disk forget`.
        let is_written_off =
            |disk: &pb::BlockServiceInfo| ids.contains(&disk.id) && flags::is_written_off(disk.flags);
        if map.block_services.iter().any(is_written_off) {
            self.accept(client, &map, &ids, flags::DECOMMISSIONED, 0).await?;
        }
        client.forget_block_services(&ids).await?;
        if self.json.json { print(context, map, &ids, true) } else { Ok(()) }
    }

    fn ids(&self, map: &pb::ClusterMapReply) -> Outcome<Vec<u64>> {
        let mut ids =
            self.disks.iter().map(|typed| disks::find(map, typed)).collect::<Result<Vec<_>, _>>()?;
        if let Some(host) = &self.host {
            ids.extend(disks::on_host(map, host)?);
        }
        Ok(ids)
    }
}

async fn change(context: &CommandContext, change: eggs_setup::DiskChange, dry_run: bool) -> Outcome {
    if dry_run {
        return context.out.line(change.plan()?);
    }
    let client = change.client().clone();
    let new = tables::setup(context).change_disks(change).await?;
    context.out.line(disk_table(&new))?;
    let offer = offered_redundancy(&client.cluster_map().await?);
    offer.map_or(Ok(()), |offer| context.out.sentence(offer))
}

async fn until_empty(context: &CommandContext, ids: &[u64], wait: bool) -> Outcome {
    if wait {
        tables::wait(context, context.client().await?).until_empty(ids).await?;
    }
    Ok(())
}

/// Prints these disks, or all if `ids` is empty.
fn print(context: &CommandContext, mut map: pb::ClusterMapReply, ids: &[u64], json: bool) -> Outcome {
    map.block_services.retain(|info| ids.is_empty() || ids.contains(&info.id));
    sort_disks(&mut map);
    let disks = eggs_report::Disk::all(&map);
    if json {
        context.out.json(&disks)?;
    } else if disks.is_empty() {
        context.out.line("no disks have registered yet")?;
    } else {
        context.out.line(disk_table(&map.block_services))?;
        for disk in disks {
            if let Some(progress) = disk.progress {
                context.out.line(format_args!("{}: {progress}", disk.id))?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_parse_from_their_printed_names() {
        assert_eq!(flag("no-write"), Ok(flags::NO_WRITE));
        assert_eq!(flag("DECOMMISSIONED"), Ok(flags::DECOMMISSIONED));
        assert!(flag("LOST").is_err());
    }
}
