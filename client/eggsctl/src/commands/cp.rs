//! `cp`: copies within the cluster.

use clap::Args;
use eggs_trees::{ClusterPath, CopyOptions, Failed, SourceNames, Trees, glob};

use crate::args::AtArg;
use crate::context::CommandContext;
use crate::destination::{claim_name, inside, into_directory, split};
use crate::failure::Outcome;
use crate::printer::Printer;
use crate::{copies, progress};

/// Copy files, links and (with -r) directories within the cluster
///
/// Copies into DST if that is a directory, otherwise to exactly DST. Preserves permissions, user extended
/// attributes, and S3 headers, tags and checksums; with -p also times, owners and ACLs. With --at, an old
/// version can be copied to its own name.
///
/// Where the policy `share` is on, a copy shares the bytes of its original: it is instant and takes no space,
/// and either file can be changed or removed. The bytes are stored again if the policies of DST require
/// another layout.
///
/// If the copy is interrupted, run the same command again within an hour: files of 64 MiB or more resume
/// where they stopped. If the first run created the directory DST, add -T, or SRC would be copied into DST
/// the second time.
#[derive(Debug, Args)]
pub struct CpArgs {
    /// Copy directories and everything in them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Keep modification times, access times, owners and groups
    #[arg(short, long)]
    preserve: bool,
    /// Refuse to replace a file
    #[arg(short = 'n', long)]
    no_clobber: bool,
    /// Copy to exactly DST, even if it is a directory: then the contents of SRC are added to it
    #[arg(short = 'T', long)]
    no_target_directory: bool,
    /// Whether copies may share bytes with their originals; "never" gives them their own blocks
    #[arg(long, value_name = "WHEN", value_parser = ["auto", "never"], default_value = "auto")]
    reflink: String,
    #[command(flatten)]
    at: AtArg,
    /// The sources, and the destination
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"], value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl CpArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let (sources, destination) = split(&self.paths)?;
        let view = self.at.view(context, sources).await?;
        let sources = glob::expand(&view, sources).await?;
        let into =
            into_directory(view.client(), sources.len(), destination, self.no_target_directory).await?;
        let options = CopyOptions::new()
            .recursive(self.recursive)
            .no_clobber(self.no_clobber)
            .preserve(self.preserve)
            .no_share(self.reflink == "never")
            .at(view.time());
        // A second run would find the directory that this run creates, and copy into it.
        let needs_flag = self.recursive && !into && !self.no_target_directory;
        let (progress, _shown) = progress::start();
        let printer = Printer::new(&context.out, if needs_flag { " with -T" } else { "" }, |_, _| Ok(()));
        let trees = Trees::new(view.client()).observer(printer).progress(&progress);
        let mut names = SourceNames::default();
        for source in &sources {
            if context.out.note(claim_name(&mut names, &view, source).await)?.is_none() {
                continue;
            }
            let to = if into { inside(source, destination)? } else { destination.clone() };
            let result = trees.copy(source, &to, &options).await;
            copies::print_remarks(&context.out, result.as_ref().unwrap_or_else(Failed::summary));
            context.out.note(result)?;
        }
        Ok(())
    }
}
