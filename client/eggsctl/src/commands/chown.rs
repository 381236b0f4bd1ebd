//! `chown`: changes owners and groups.

use clap::Args;
use eggs_trees::{ChownOptions, ClusterPath};

use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::owners::OwnerKind;

/// Change owners and groups; links are followed, except those that -R finds
///
/// The cluster stores numeric ids, which mounts show. They are unrelated to the users of `eggsctl user`, and
/// every writer may change them.
#[derive(Debug, Args)]
pub struct ChownArgs {
    /// Change directories and everything in them
    #[arg(short = 'R', long, visible_short_alias = 'r')]
    recursive: bool,
    /// USER, USER:GROUP or :GROUP. Each is a number, or a name on this host
    #[arg(value_name = "OWNER", value_parser = owner)]
    owner: (Option<u32>, Option<u32>),
    /// Files and directories
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl ChownArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let (trees, (uid, gid)) = (context.trees().await?, self.owner);
        let options = ChownOptions::new().uid(uid).gid(gid).recursive(self.recursive);
        for path in &self.paths {
            context.out.note(trees.chown(path, &options).await.map_err(eggs_trees::Error::from))?;
        }
        Ok(())
    }
}

/// Parses an owner into a user id and a group id, for clap.
fn owner(typed: &str) -> Result<(Option<u32>, Option<u32>), String> {
    let (user, group) = typed.split_once(':').map_or((typed, None), |(user, group)| (user, Some(group)));
    if group.unwrap_or(user).is_empty() {
        return Err("use USER, USER:GROUP or :GROUP".to_owned());
    }
    let uid = (!user.is_empty()).then(|| id(OwnerKind::User, "user", user)).transpose()?;
    Ok((uid, group.map(|group| id(OwnerKind::Group, "group", group)).transpose()?))
}

/// Resolves a number or a name to an id.
fn id(kind: OwnerKind, what: &str, typed: &str) -> Result<u32, String> {
    let named = || kind.look_up(typed).filter(|(name, _)| name.eq_ignore_ascii_case(typed)).map(|(_, id)| id);
    // chown(2) treats the highest number as "unchanged".
    let id = typed.parse().ok().or_else(named).filter(|&id| id != u32::MAX);
    id.ok_or_else(|| {
        format!("there is no {what} '{typed}' on this host; use a numeric id below {}", u32::MAX)
    })
}
