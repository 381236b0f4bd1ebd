//! The knobs (settings) of a chaos client, as flags and environment variables.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Arg, Args};
use eggs_chaos::{Fault, Glob, Knobs, Preset, Settings, parse_chance, parse_time};

#[derive(Debug, Clone, Args)]
#[command(
    next_help_heading = "Knobs (a bare TIME is milliseconds; flags override variables, which override the preset)"
)]
pub struct KnobArgs {
    /// The consistency rules, and the defaults for the other knobs. classic is harsher than NFS, nfs behaves
    /// like Linux's NFS client, and none is a plain mirror [default: classic]
    #[arg(long, value_parser = PossibleValuesParser::new(Preset::ALL.map(|(name, _)| name)).try_map(|name| name.parse::<Preset>()))]
    preset: Option<Preset>,
    /// How long a client caches attributes, listings and missing names [classic: 1500]
    #[arg(long, env = "CHAOSFS_META_TTL_MS", value_name = "TIME", value_parser = parse_time, allow_negative_numbers = true)]
    meta_ttl: Option<Duration>,
    /// How long other clients still see the old contents and size after a write [classic: 800]
    #[arg(long, env = "CHAOSFS_WRITE_DELAY_MS", value_name = "TIME", value_parser = parse_time, allow_negative_numbers = true)]
    write_delay: Option<Duration>,
    /// How long other clients still see the old names after a rename [classic: 1200]
    #[arg(long, env = "CHAOSFS_RENAME_DELAY_MS", value_name = "TIME", value_parser = parse_time, allow_negative_numbers = true)]
    rename_delay: Option<Duration>,
    /// Probability that an operation fails with EIO [default: 0]
    #[arg(long, env = "CHAOSFS_DROP_PROB", value_name = "CHANCE", value_parser = parse_chance, allow_negative_numbers = true)]
    drop_prob: Option<f64>,
    /// Seed for all random decisions [default: random, and printed]
    #[arg(long, env = "CHAOSFS_SEED", value_name = "NUMBER", value_parser = parse_seed, allow_negative_numbers = true)]
    seed: Option<u64>,
    /// Delay added to each request [default: 0]
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_negative_numbers = true)]
    latency: Option<Duration>,
    /// Affect only matching paths and everything below them; may be repeated
    #[arg(long, value_name = "GLOB")]
    only: Vec<Glob>,
    /// Make an operation fail, as in 'write:*.db:ENOSPC:0.1' (with that probability) or
    /// 'rename:*:EIO:3:after' (the third call, after it took effect); may be repeated
    #[arg(long, value_name = "OP:GLOB:ERRNO:WHEN")]
    fail: Vec<Fault>,
}

/// Treats an empty environment variable as unset.
pub fn without_empty_variable(arg: Arg) -> Arg {
    let is_empty = arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    if is_empty { arg.env(None) } else { arg }
}

fn parse_seed(text: &str) -> Result<u64, &'static str> {
    text.parse().or_else(|_| text.parse().map(i64::cast_unsigned)).map_err(|_| "a 64-bit integer is expected")
}

impl From<KnobArgs> for Settings {
    fn from(typed: KnobArgs) -> Settings {
        let KnobArgs { preset, meta_ttl, write_delay, rename_delay, drop_prob, seed, latency, only, fail } =
            typed;
        Settings { preset, seed, meta_ttl, write_delay, rename_delay, latency, drop_prob, only, faults: fail }
    }
}

impl From<KnobArgs> for Knobs {
    fn from(typed: KnobArgs) -> Knobs {
        Knobs::of(Preset::default(), eggs_chaos::random_seed()).with(&typed.into())
    }
}
