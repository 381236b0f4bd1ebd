//! Finds the examples in a page of the manual. Every fenced block must name its language.
//!
//! | in a page | means |
//! |---|---|
//! | a block of `sh` | a command on each line; `\` and `<<'EOF'` continue it |
//! | a block of `console` | commands after `$ `, each followed by lines that it prints; `…` is any text |
//! | `# exits with 1` after a command | its exit code, which is otherwise 0 |
//! | `<!-- not run: REASON -->` above a block | the block is left out |
//! | `<!-- on HOST HOST -->` above a block | where it runs, in a page about several hosts |

use std::fmt;
use std::path::Path;

use crate::checkout;

/// One command of a page.
#[derive(Debug)]
pub struct Example {
    pub command: String,
    pub hosts: Vec<String>,
    /// `PAGE:LINE`
    place: String,
    /// The lines of output that the page shows.
    shown: Vec<String>,
}

/// The examples of `page`, a path in the checkout.
///
/// # Panics
/// When the page cannot be read, or has a block without a language.
pub fn examples(page: impl AsRef<Path>) -> Vec<Example> {
    let name = page.as_ref().display().to_string();
    let text = std::fs::read_to_string(checkout().join(page)).expect(&name);
    let mut lines = (1..).zip(text.lines());
    let mut found = Vec::new();
    let mut above = "";
    while let Some((number, line)) = lines.next() {
        let marker = std::mem::replace(&mut above, line.trim_start());
        let Some(language) = line.trim_start().strip_prefix("```") else { continue };
        let block: Vec<_> = lines.by_ref().take_while(|(_, line)| line.trim() != "```").collect();
        let prompt = match language {
            _ if marker.starts_with("<!-- not run: ") => continue,
            "sh" => "",
            "console" => "$ ",
            "" | "bash" | "shell" => panic!("{name}:{number}: mark this block as sh, console or text"),
            _ => continue,
        };
        let hosts = marker.strip_prefix("<!-- on ").and_then(|rest| rest.strip_suffix("-->"));
        found.extend(commands(&name, &block, prompt, hosts.unwrap_or_default()));
    }
    found
}

fn commands(page: &str, block: &[(usize, &str)], prompt: &str, hosts: &str) -> Vec<Example> {
    let mut found: Vec<Example> = Vec::new();
    for (number, line) in block {
        match (found.last_mut(), line.strip_prefix(prompt)) {
            (Some(last), _) if last.is_unfinished() => last.command.extend(["\n", line]),
            _ if line.is_empty() => {}
            (_, Some(command)) => found.push(Example {
                command: command.to_owned(),
                hosts: hosts.split_whitespace().map(str::to_owned).collect(),
                place: format!("{page}:{number}"),
                shown: Vec::new(),
            }),
            (Some(last), None) => last.shown.push((*line).to_owned()),
            (None, None) => panic!("{page}:{number}: output without a command"),
        }
    }
    found
}

impl Example {
    fn is_unfinished(&self) -> bool {
        let is_in_document = self.command.contains("<<'EOF'") && !self.command.ends_with("\nEOF");
        is_in_document || self.command.ends_with('\\')
    }

    /// The exit code that the page promises.
    pub(super) fn code(&self) -> i32 {
        let Some((_, rest)) = self.command.split_once("# exits with ") else { return 0 };
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        digits.parse().expect(&self.place)
    }

    /// Compares a run with the page. `code` is `None` if the command was killed.
    ///
    /// # Panics
    /// When they differ.
    pub fn check(&self, code: Option<i32>, output: &str) {
        assert!(code == Some(self.code()), "{self}\nended with {code:?}, and printed:\n{output}");
        let mut rest = output;
        for piece in self.shown.iter().flat_map(|line| line.split('…')) {
            let Some((_, after)) = rest.split_once(piece) else {
                panic!("{self}\ndid not print '{piece}', but:\n{output}");
            };
            rest = after;
        }
    }
}

impl fmt::Display for Example {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.place, self.command)
    }
}
