//! `tree`: draws directories and their contents.

use clap::Args;
use eggs_client::Entry;
use eggs_proto::InodeType;
use eggs_trees::{ClusterPath, Event, WalkOptions, glob};

use crate::args::{AtArg, HumanFlag};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{Out, count, size};

/// Draw directories and their contents
///
/// `eggsctl ls -R --json` prints the same information for programs.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct TreeArgs {
    /// Draw only directories
    #[arg(short, long)]
    directories: bool,
    /// Descend at most this many levels below PATH
    #[arg(short = 'L', long = "level", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    level: Option<u32>,
    /// Print the size of each file
    #[arg(short, long)]
    size: bool,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    human: HumanFlag,
    /// Directories; `*`, `?` and `[a-z]` match names
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl TreeArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let view = self.at.view(context, &self.paths).await?;
        let human = self.human.human;
        let options = WalkOptions::new()
            .only_directories(self.directories)
            .attributes(self.size || human)
            .max_depth(self.level);
        let trees = context.printing(view.client(), move |out, event| match event {
            Event::Listing(path) => out.named_line("", &path.to_bytes(), Some(InodeType::Directory), b""),
            Event::Walked { entry, has_more, .. } => draw(out, entry, has_more, human),
            _ => Ok(()),
        });
        let mut directories = 0;
        let mut files = 0;
        for path in &glob::expand(&view, &self.paths).await? {
            let drawn = context.out.summary(trees.walk(&view, path, &options).await)?;
            directories += drawn.directories;
            files += drawn.files + drawn.links;
        }
        let directories = count(directories, "directory", "directories");
        let files =
            if self.directories { String::new() } else { format!(", {}", count(files, "file", "files")) };
        context.out.line(format_args!("\n{directories}{files}"))
    }
}

/// Draws one line, with the size of a file if the entry has attributes.
fn draw(out: &Out, entry: &Entry, has_more: &[bool], human: bool) -> Outcome {
    let Some((&has_more, above)) = has_more.split_last() else { return Ok(()) };
    let mut before: String = above.iter().map(|&more| if more { "│   " } else { "    " }).collect();
    before += if has_more { "├── " } else { "└── " };
    if let Some(file) = entry.metadata.as_ref().filter(|found| found.is_file()) {
        before += &format!("[{}]  ", if human { size(file.size) } else { file.size.to_string() });
    }
    out.named_line(&before, &entry.name, Some(entry.kind()), b"")
}
