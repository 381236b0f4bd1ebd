//! The option `--durable`. Typing its default differs from leaving it out, because only a typed value
//! overrides the directories' policies. clap's derive cannot express that.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, ValueEnum, value_parser};

const NAME: &str = "durable";
const HELP: &str = "When namespace changes and small files become durable. With fsync, close waits only for a \
    journal in the cache directory, and a crash of the host loses the most recent changes. Without this \
    option, a directory's policy durable overrides the default";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum DurabilityMode {
    Close,
    Fsync,
}

#[derive(Debug)]
pub(super) struct DurableArg {
    pub typed: Option<DurabilityMode>,
}

impl Args for DurableArg {
    fn augment_args(command: Command) -> Command {
        let arg = Arg::new(NAME).long(NAME).value_name("WHEN").help(HELP);
        command.arg(arg.value_parser(value_parser!(DurabilityMode)).default_value("close"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        DurableArg::augment_args(command)
    }
}

impl FromArgMatches for DurableArg {
    fn from_arg_matches(matches: &ArgMatches) -> Result<DurableArg, clap::Error> {
        let is_typed = matches.value_source(NAME) == Some(ValueSource::CommandLine);
        Ok(DurableArg { typed: matches.get_one(NAME).copied().filter(|_| is_typed) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = DurableArg::from_arg_matches(matches)?;
        Ok(())
    }
}
