//! `group`: manages groups of users that share grants.

use clap::{Args, Subcommand};
use eggs_client::UserGroup;
use eggs_proto::names::GROUP_PREFIX;
use eggs_trees::About;
use serde_json::{Value, json};

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::table;

/// Manage groups of users, which get grants together
///
/// `eggsctl grant group:NAME PATH ROLE` grants to a group. These groups have nothing to do with the gids of
/// files.
#[derive(Debug, Args)]
#[command(visible_alias = "groups")]
pub struct GroupArgs {
    #[command(subcommand)]
    command: GroupCommand,
}

#[derive(Debug, Subcommand)]
enum GroupCommand {
    /// Add users to a group, creating the group if it does not exist
    ///
    /// Example: eggsctl group add lab ann bob
    Add {
        /// The group's name: letters, digits and . _ - @
        #[arg(value_name = "GROUP")]
        group: String,
        /// The users' names, as `eggsctl user ls` prints them
        #[arg(value_name = "USER")]
        users: Vec<String>,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Remove users from a group: their programs lose its grants within seconds
    Leave {
        /// The group's name, as `eggsctl group ls` prints it
        #[arg(value_name = "GROUP")]
        group: String,
        /// The members to remove
        #[arg(value_name = "USER", required = true)]
        users: Vec<String>,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Remove a group and its grants. The users in it are not removed
    #[command(visible_alias = "remove")]
    Rm {
        /// The group's name, as `eggsctl group ls` prints it
        #[arg(value_name = "GROUP")]
        group: String,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// List groups with their members
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        json: JsonFlag,
        #[command(flatten)]
        secret: SecretArgs,
    },
}

impl GroupArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            GroupCommand::Add { group, users, secret } => {
                let client = context.admin(&secret).await?;
                Ok(client.add_to_group(bare(&group), &names(&users)).await.about(&group)?)
            }
            GroupCommand::Leave { group, users, secret } => {
                let client = context.admin(&secret).await?;
                Ok(client.remove_from_group(bare(&group), &names(&users)).await.about(&group)?)
            }
            GroupCommand::Rm { group, secret } => {
                Ok(context.admin(&secret).await?.remove_group(bare(&group)).await.about(&group)?)
            }
            GroupCommand::Ls { json, secret } => {
                let groups = context.admin(&secret).await?.user_groups().await?;
                print(context, &json, groups)
            }
        }
    }
}

/// Strips the `group:` prefix, because users may type a group's name the way `eggsctl grants` prints it.
fn bare(group: &str) -> &str {
    group.strip_prefix(GROUP_PREFIX).unwrap_or(group)
}

fn names(users: &[String]) -> Vec<&str> {
    users.iter().map(String::as_str).collect()
}

fn print(context: &CommandContext, json: &JsonFlag, groups: Vec<UserGroup>) -> Outcome {
    if json.json {
        let document = |group: &UserGroup| json!({ "name": group.name, "members": group.members });
        context.out.json(&groups.iter().map(document).collect::<Value>())
    } else if groups.is_empty() {
        context.out.line("no groups")
    } else {
        let rows = groups.into_iter().map(|group| [group.name, group.members.join(" ")]);
        context.out.line(table(["NAME", "MEMBERS"], &[], rows))
    }
}
