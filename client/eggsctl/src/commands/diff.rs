//! `diff`: prints the changes between two instants.

use clap::Args;
use eggs_proto::Time;
use eggs_trees::path::escape;
use eggs_trees::{ClusterPath, Event, Moment, TreePath, times};

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::differences::{JsonDifference, word};
use crate::failure::Outcome;

/// Print what has changed between two times or snapshots
///
/// Each line has `added`, `removed`, `modified`, `attributes` or `moved`, a tab, and the path. A directory
/// ends with `/`. Entries that were created and removed in between are not printed; use `eggsctl log` for
/// those. Only directories in which something has changed are read.
#[derive(Debug, Args)]
#[command(after_help = format!("Times are {}.", times::FORMS))]
pub struct DiffArgs {
    /// The earlier time, or the name of a snapshot
    #[arg(long, visible_alias = "since", value_name = "TIME", value_parser = crate::moment::typed)]
    from: Moment,
    /// The later time or snapshot; the default is now
    #[arg(long, value_name = "TIME", value_parser = crate::moment::typed)]
    to: Option<Moment>,
    #[command(flatten)]
    json: JsonFlag,
    /// A directory or a file
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::args::path())]
    path: ClusterPath,
}

impl DiffArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let paths = std::slice::from_ref(&self.path);
        let from = self.from.past(client, paths).await?;
        let to = match &self.to {
            Some(to) => to.past(client, paths).await?,
            None => Time::ZERO,
        };
        let json = self.json.json;
        let trees = context.printing(client, move |out, event| {
            let Event::Differs(difference) = event else { return Ok(()) };
            if json {
                return out.json_row(&JsonDifference::of(difference));
            }
            let change = word(difference.change);
            let inode = difference.inode;
            let path = difference.path.to_bytes();
            let from = difference.moved_from.as_ref().map(TreePath::to_bytes);
            let end = if inode.is_directory() && path != b"/" { "/" } else { "" };
            let from = from.map(|from| format!("{}{end} -> ", escape(&from))).unwrap_or_default();
            out.named_line(&format!("{change}\t{from}"), &path, inode.kind(), end.as_bytes())
        });
        context.out.summary(trees.diff(&self.path, from, to).await)?;
        if json { context.out.json_end() } else { Ok(()) }
    }
}
