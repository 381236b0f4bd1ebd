//! Decides which absolute operands are local paths in mounts. Such an operand stays a path in the cluster wherever
//! the command could succeed with that meaning (ADR 0097).

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::Parser as _;
use eggs_client::Client;
use eggs_trees::ClusterPath;

use crate::command_line::{Command, EggsctlCli};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::in_mount::{self, InMount, current_or_former};

/// What the cluster has, or has had, at the path of a mountpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AtMountpoint {
    /// A directory or a link. A mount of another cluster counts as this too.
    Directory,
    File,
    /// Only the parent directory, so a command could create the name.
    FreeName,
    Nothing,
}

/// Returns the command, parsed again if some of its operands have turned out to be local paths.
pub async fn resolve(command: Command, arguments: &[OsString], context: &CommandContext) -> Outcome<Command> {
    note_default_path(&command, arguments, context);
    let operands =
        if command.takes_paths() { in_mount::absolute_operands(&arguments[1..]) } else { Vec::new() };
    if operands.is_empty() {
        return Ok(command);
    }
    let client = match context.connect_as_user().await {
        // The command may have the cluster's secret.
        Err(CommandFailure::Refused { .. }) => return Ok(command),
        connected => connected?,
    };
    let mut mountpoints = BTreeMap::new();
    for (typed, found) in operands {
        if !mountpoints.contains_key(&found.mountpoint) {
            mountpoints.insert(found.mountpoint.clone(), look(&client, &found).await?);
        }
        let there = mountpoints[&found.mountpoint];
        if is_local(&command, typed, &found, there) {
            in_mount::read_as_local(typed);
        } else if there != AtMountpoint::Directory && context.out.is_terminal() {
            let typed = typed.display();
            context
                .out
                .remark(format_args!("note: {typed} is read as a path in the cluster; {}", found.advice()));
        }
    }
    Ok(EggsctlCli::parse_from(arguments).command)
}

/// Says that a command without a path starts at the cluster's root, if the working directory is in a mount.
fn note_default_path(command: &Command, arguments: &[OsString], context: &CommandContext) {
    let has_default =
        matches!(command, Command::Ls(_) | Command::Tree(_) | Command::Find(_) | Command::Du(_));
    let has_path =
        arguments[1..].iter().any(|typed| ClusterPath::typed(typed).is_ok()) || !in_mount::used().is_empty();
    if has_default
        && !has_path
        && context.out.is_terminal()
        && InMount::find_local(OsStr::new(".")).is_some_and(|here| !here.path.is_root())
    {
        context.out.remark("note: starting at the root of the cluster; add . for the working directory");
    }
}

async fn look(client: &Client, operand: &InMount) -> Outcome<AtMountpoint> {
    let path = ClusterPath::typed(operand.mountpoint.as_os_str()).map_err(CommandFailure::Usage)?;
    if !operand.is_of_cluster(client).await {
        return Ok(AtMountpoint::Directory);
    }
    Ok(match current_or_former(client, &path).await? {
        Some(inode) if inode.is_file() => AtMountpoint::File,
        Some(_) => AtMountpoint::Directory,
        None if client.resolve(path.parent()).await.is_ok() => AtMountpoint::FreeName,
        None => AtMountpoint::Nothing,
    })
}

fn is_local(command: &Command, typed: &OsStr, found: &InMount, there: AtMountpoint) -> bool {
    let is_mountpoint = Path::new(typed) == found.mountpoint && !typed.as_encoded_bytes().ends_with(b"/");
    match there {
        AtMountpoint::Directory => false,
        _ if command.accepts_missing_parent() => false,
        AtMountpoint::File => !is_mountpoint,
        AtMountpoint::FreeName => !is_mountpoint || !command.may_create(),
        AtMountpoint::Nothing => true,
    }
}
