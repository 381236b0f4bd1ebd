//! `cp`: copies within the cluster, or into or out of it.

mod ends;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use clap::Args;
use eggs_trees::{ClusterPath, Copied, CopyOptions, Failed, SourceNames, Trees, glob};

use self::ends::{CopyEnds, Operand};
use crate::args::AtArg;
use crate::context::CommandContext;
use crate::destination::{claim_name, inside, into_directory};
use crate::failure::{CommandFailure, Outcome};
use crate::in_mount::{as_directory, as_name};
use crate::printer::Printer;
use crate::{copies, progress};

/// Copy files, links and (with -r) directories within, into or out of the cluster
///
/// Paths that begin with `eggs:/` or `/` are in the cluster, and relative paths are local:
/// `eggsctl cp notes.txt eggs:/docs`, `eggsctl cp eggs:/docs/notes.txt .`. Next to `eggs:/`, an absolute path
/// that only exists locally is local too. `put` and `get` have no such ambiguity.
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
    /// Same as -r -p
    #[arg(short, long)]
    archive: bool,
    /// No effect: a file is replaced without asking
    #[arg(short = 'f', long = "force", hide = true)]
    _force: bool,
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
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"])]
    paths: Vec<OsString>,
}

impl CpArgs {
    pub async fn run(mut self, context: &CommandContext) -> Outcome {
        self.recursive |= self.archive;
        self.preserve |= self.archive;
        let operands: Vec<Operand> =
            self.paths.iter().map(|typed| Operand::parse(typed)).collect::<Outcome<_>>()?;
        match CopyEnds::of(context, operands, self.has_relative_operand()).await? {
            CopyEnds::Within(sources, destination) => self.copy(context, &sources, &destination).await,
            CopyEnds::Into(sources, destination) => self.put(context, sources, destination).await,
            CopyEnds::OutOf(sources, destination) => self.get(context, &sources, destination).await,
        }
    }

    pub fn has_relative_operand(&self) -> bool {
        self.paths.iter().any(|typed| ClusterPath::typed(typed).is_err())
    }

    /// Returns whether the source's contents go to the destination, rather than the source itself. `put` and `get` do
    /// that unless the destination ends with a slash.
    fn copies_contents(&self) -> bool {
        let is_dot = |source: &OsString| source == "." || source.as_bytes().ends_with(b"/.");
        self.no_target_directory || matches!(&self.paths[..], [source, _] if is_dot(source))
    }

    fn options(&self) -> CopyOptions {
        CopyOptions::new().recursive(self.recursive).no_clobber(self.no_clobber)
    }

    async fn put(
        &self,
        context: &CommandContext,
        sources: Vec<PathBuf>,
        destination: ClusterPath,
    ) -> Outcome {
        if self.at.typed().is_some() {
            return Err(CommandFailure::Usage("--at needs sources in the cluster".to_owned()));
        }
        let trees = context.trees().await?;
        let into =
            into_directory(trees.client(), sources.len(), &destination, self.no_target_directory).await?;
        let destination = if self.copies_contents() {
            as_name(&destination)
        } else if into {
            as_directory(&destination)
        } else {
            destination
        };
        let (progress, _shown) = progress::start();
        let inputs = sources.iter().map(Into::into).collect();
        let result = trees.progress(&progress).put(inputs, &destination, &self.options()).await;
        copies::finish(&context.out, self.recursive, result)
    }

    async fn get(
        &self,
        context: &CommandContext,
        sources: &[ClusterPath],
        mut destination: PathBuf,
    ) -> Outcome {
        let view = self.at.view(context, sources).await?;
        let sources = glob::expand(&view, sources).await?;
        if self.copies_contents() {
            destination = destination.components().collect();
        } else if destination.is_dir() {
            destination.as_mut_os_string().push("/");
        }
        let (progress, _shown) = progress::start();
        let trees = context.trees().await?.progress(&progress);
        let result = trees.get(&sources, &destination, &self.options().at(view.time())).await;
        copies::finish(&context.out, self.recursive, result)
    }

    async fn copy(
        &self,
        context: &CommandContext,
        sources: &[ClusterPath],
        destination: &ClusterPath,
    ) -> Outcome {
        let view = self.at.view(context, sources).await?;
        let sources = glob::expand(&view, sources).await?;
        // With absolute paths alone, `/.` has always meant the directory itself.
        let exactly = self.no_target_directory || self.has_relative_operand() && self.copies_contents();
        let into = into_directory(view.client(), sources.len(), destination, exactly).await?;
        let options =
            self.options().preserve(self.preserve).no_share(self.reflink == "never").at(view.time());
        // A second run would find the directory that this run creates, and copy into it.
        let needs_flag = self.recursive && !into && !self.no_target_directory;
        let (progress, _shown) = progress::start();
        let printer = Printer::new(&context.out, if needs_flag { " with -T" } else { "" }, |_, _| Ok(()));
        let trees = Trees::new(view.client()).observer(printer).progress(&progress);
        let mut names = SourceNames::default();
        let mut all = Copied::default();
        for source in &sources {
            if context.out.note(claim_name(&mut names, &view, source).await)?.is_none() {
                continue;
            }
            let to = if into { inside(source, destination)? } else { destination.clone() };
            let result = trees.copy(source, &to, &options).await;
            let copied = result.as_ref().unwrap_or_else(Failed::summary);
            copies::print_remarks(&context.out, copied);
            all.files += copied.files;
            all.bytes += copied.bytes;
            context.out.note(result)?;
        }
        if self.recursive && all.files > 0 { copies::print_summary(&context.out, &all) } else { Ok(()) }
    }
}
