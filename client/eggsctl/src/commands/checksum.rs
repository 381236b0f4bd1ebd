//! `checksum`: prints checksums of files in the formats of common tools.

use std::borrow::Cow;

use clap::builder::PossibleValue;
use clap::{Args, ValueEnum};
use eggs_trees::{ChecksumOptions, ClusterPath, glob};
use serde_json::{Value, json};

use crate::args::{AtArg, JsonFlag};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{json_crc, with_path};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum ChecksumAlgorithmArg {
    /// CRC-32 (ISO-HDLC) as in gzip and zip; known without reading the file
    #[default]
    Crc32,
    Sha256,
    Blake3,
}

/// Print checksums of files
///
/// Prints one line per file in the format of `sha256sum` and `b3sum`: a newline, carriage return or backslash
/// in a name is written as \n, \r or \\, and the line then begins with a backslash. The CRC-32 comes from the
/// metadata. For the other checksums the file is read, and verified while it is read.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  eggsctl checksum /data/f\n  eggsctl checksum -a sha256 /data/f | (cd local/data && sed 's|/data/||' | sha256sum -c)\n  eggsctl checksum -a crc32 --read /data/f"
)]
pub struct ChecksumArgs {
    /// The kind of checksum
    #[arg(short, long, value_enum, default_value_t)]
    algorithm: ChecksumAlgorithmArg,
    /// Read the file even for a CRC-32
    #[arg(long)]
    read: bool,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    json: JsonFlag,
    /// Files
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl ChecksumArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let view = self.at.view(context, &self.paths).await?;
        let trees = context.trees().await?;
        let options = ChecksumOptions::new().always_read(self.read).algorithm(match self.algorithm {
            ChecksumAlgorithmArg::Crc32 => eggs_trees::Algorithm::Crc32,
            ChecksumAlgorithmArg::Sha256 => eggs_trees::Algorithm::Sha256,
            ChecksumAlgorithmArg::Blake3 => eggs_trees::Algorithm::Blake3,
        });
        let mut documents = Vec::new();
        for path in &glob::expand(&view, &self.paths).await? {
            let Some(sum) = context.out.note(trees.checksum(&view, path, &options).await)? else { continue };
            if self.json.json {
                documents.push(self.document(path, &sum));
            } else {
                let (mark, name) = one_line(path.as_bytes());
                context.out.named_line(&format!("{mark}{}  ", sum.hex), &name, None, b"")?;
                context.out.flush()?;
            }
        }
        if self.json.json {
            context.out.json(&documents)?;
        }
        Ok(())
    }

    fn document(&self, path: &ClusterPath, sum: &eggs_trees::Checksum) -> Value {
        let fields = json!({
            "inode": sum.metadata.inode.to_string(),
            "size": sum.metadata.size,
            "crc": sum.metadata.crc.map(json_crc),
            "algorithm": self.algorithm.to_possible_value().as_ref().map(PossibleValue::get_name),
            "checksum": sum.hex,
        });
        with_path(path.as_bytes(), fields)
    }
}

/// Escapes a name as coreutils does. Returns the prefix for its line, and the escaped name.
fn one_line(name: &[u8]) -> (&'static str, Cow<'_, [u8]>) {
    if !name.iter().any(|byte| matches!(byte, b'\n' | b'\r' | b'\\')) {
        return ("", Cow::Borrowed(name));
    }
    let escaped = name.iter().flat_map(|byte| match byte {
        b'\n' => b"\\n".as_slice(),
        b'\r' => b"\\r",
        b'\\' => b"\\\\",
        byte => std::slice::from_ref(byte),
    });
    ("\\", escaped.copied().collect::<Vec<u8>>().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_never_break_a_line() {
        let line = |name: &[u8]| {
            let (mark, name) = one_line(name);
            (mark, name.into_owned())
        };
        assert_eq!(line(b"/plain \xff"), ("", b"/plain \xff".to_vec()));
        assert_eq!(line(b"/a\nb\\c\rd"), ("\\", br"/a\nb\\c\rd".to_vec()));
    }
}
