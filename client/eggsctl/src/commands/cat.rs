//! `cat`: writes file contents to standard output.

use std::ffi::OsString;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use eggs_client::View;
use tokio::io::AsyncReadExt as _;
use tokio::sync::OnceCell;

use crate::args::AtArg;
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::Out;
use eggs_trees::{About, ClusterPath, glob, sizes};

const STDIN_BYTES: usize = 256 << 10;

/// Print files
///
/// Contents are verified as they are read; missing or damaged blocks are rebuilt from the others. If a file
/// has lost data, everything before the damage is printed, and the exit code is 1.
#[derive(Debug, Args)]
pub struct CatArgs {
    /// Start at this byte of each file
    #[arg(long, value_name = "BYTES", default_value_t = 0, value_parser = sizes::typed)]
    offset: u64,
    /// Print at most this many bytes of each file
    #[arg(long, value_name = "BYTES", value_parser = sizes::typed)]
    length: Option<u64>,
    #[command(flatten)]
    at: AtArg,
    /// Files to print; `-` is standard input
    #[arg(required = true, value_name = "PATH", value_parser = OsStringValueParser::new().try_map(source))]
    paths: Vec<Source>,
}

/// A path in the cluster, or `None` for `-`.
type Source = Option<ClusterPath>;

fn source(typed: OsString) -> Result<Source, String> {
    (typed != "-").then(|| crate::args::typed_path(&typed)).transpose()
}

impl CatArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let out = &context.out;
        // Connect lazily, because reading standard input needs no cluster.
        let view = OnceCell::new();
        let files: Vec<ClusterPath> = self.paths.iter().flatten().cloned().collect();
        for source in &self.paths {
            let Some(path) = source else {
                out.note(self.stdin(out).await)?;
                continue;
            };
            let view = view.get_or_try_init(|| self.at.view(context, &files)).await?;
            for path in &glob::expand(view, std::slice::from_ref(path)).await? {
                out.note(self.file(view, path, out).await)?;
                out.flush()?;
            }
        }
        Ok(())
    }

    async fn file(&self, view: &View, path: &ClusterPath, out: &Out) -> Outcome {
        let file = view.open(path.as_bytes()).await.about(path)?;
        let length = self.length.unwrap_or(u64::MAX).min(file.size().saturating_sub(self.offset));
        if length == 0 {
            return Ok(());
        }
        let mut stream = file.stream_part(self.offset..self.offset + length).up_to_damage();
        while let Some(bytes) = stream.next().await.about(path)? {
            tokio::task::block_in_place(|| out.bytes(&bytes))?;
        }
        Ok(())
    }

    async fn stdin(&self, out: &Out) -> Outcome {
        let mut input = tokio::io::stdin();
        let mut buffer = vec![0; STDIN_BYTES];
        let mut skip = self.offset;
        let mut left = self.length.unwrap_or(u64::MAX);
        while left > 0 {
            let read = input.read(&mut buffer).await.about("standard input")?;
            if read == 0 {
                break;
            }
            let skipped = usize::try_from(skip).unwrap_or(usize::MAX).min(read);
            skip -= skipped as u64;
            let taken = usize::try_from(left).unwrap_or(usize::MAX).min(read - skipped);
            left -= taken as u64;
            out.bytes(&buffer[skipped..skipped + taken])?;
            // A user may be typing, and expects each line to appear immediately.
            out.flush()?;
        }
        Ok(())
    }
}
