//! `completions`: prints shell completion scripts.
//!
//! The scripts contain the program's subcommands and options. In bash, zsh and fish they also run `eggsctl
//! complete` to complete names in the cluster.

use clap::{Args, Command};
use clap_complete::Shell;

use crate::context::CommandContext;
use crate::failure::Outcome;

/// Shell functions that complete cluster names. In bash and zsh they take over the name of the generated
/// function, and call that function for everything else.
const BASH: &str = include_str!("completions/names.bash");
const ZSH: &str = include_str!("completions/names.zsh");
const FISH: &str = include_str!("completions/names.fish");

/// Print completions for a shell
///
/// For bash:
///
/// mkdir -p ~/.local/share/bash-completion/completions
///
/// eggsctl completions bash > ~/.local/share/bash-completion/completions/eggsctl
///
/// In bash, zsh and fish, cluster paths and the names of hosts, disks and snapshots are completed too, if the
/// cluster is reachable.
#[derive(Debug, Args)]
pub struct CompletionsArgs {
    #[arg(value_enum)]
    shell: Shell,
}

impl CompletionsArgs {
    #[allow(clippy::unused_async)]
    pub async fn run(self, context: &CommandContext) -> Outcome {
        context.out.bytes(script(self.shell, &(context.command_line)()).as_bytes())
    }
}

fn script(shell: Shell, all: &Command) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut shown(all), "eggsctl", &mut script);
    let script = String::from_utf8_lossy(&script).into_owned();
    let names_first = |names: &str| {
        let renamed = format!("{names}_eggsctl_words() {{");
        script.replacen("_eggsctl() {", &renamed, 1)
    };
    match shell {
        Shell::Bash => names_first(BASH),
        Shell::Zsh => names_first(ZSH),
        Shell::Fish => script + FISH,
        _ => script,
    }
}

/// Returns the command line without its hidden commands, which the generated scripts would otherwise offer.
fn shown(all: &Command) -> Command {
    let commands = all.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    let shown = Command::new("eggsctl").version(env!("CARGO_PKG_VERSION")).propagate_version(true);
    shown.args(all.get_arguments().cloned()).subcommands(commands)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::command_line::EggsctlCli;

    #[test]
    fn scripts_try_cluster_names_before_static_completions() {
        for (shell, words) in
            [(Shell::Bash, "complete -F _eggsctl "), (Shell::Zsh, "compdef _eggsctl eggsctl")]
        {
            let script = script(shell, &EggsctlCli::command());
            for once in ["\n_eggsctl_words() {", "_eggsctl() {", "eggsctl complete -- "] {
                assert_eq!(script.matches(once).count(), 1, "{shell}: {once}");
            }
            assert!(script.contains(words), "{shell}");
        }
        assert!(script(Shell::Fish, &EggsctlCli::command()).contains("eggsctl complete -- "));
        assert!(script(Shell::Zsh, &EggsctlCli::command()).starts_with("#compdef eggsctl\n"));
    }

    #[test]
    fn hidden_commands_are_not_offered() {
        let names: Vec<String> = shown(&EggsctlCli::command())
            .get_subcommands()
            .map(|command| command.get_name().to_owned())
            .collect();
        assert!(
            names.contains(&"completions".to_owned()) && !names.contains(&"complete".to_owned()),
            "{names:?}"
        );
    }
}
