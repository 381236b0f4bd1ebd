//! Fits text to a terminal: wrapping at words, labelled lines and columns. Output for programs never passes here.

use std::io::IsTerminal;
use std::os::fd::AsFd;

use unicode_width::UnicodeWidthStr as _;

/// The number of blanks between two columns.
const GAP: usize = 2;

/// Returns the width of a terminal, or `None` if `stream` is not a terminal or its width is unknown.
pub fn width(stream: impl AsFd + IsTerminal) -> Option<usize> {
    if !stream.is_terminal() {
        return None;
    }
    let reported = rustix::termios::tcgetwinsize(stream).ok().map(|size| usize::from(size.ws_col));
    let set = || std::env::var("COLUMNS").ok()?.parse().ok();
    reported.filter(|&columns| columns > 0).or_else(set)
}

/// Wraps each line of `text` at blanks, and indents the continuations by `indent` columns. A command stays on one
/// line, so that it can be copied.
pub fn wrap(text: &str, width: Option<usize>, indent: usize) -> String {
    let Some(width) = width else { return text.to_owned() };
    let mut wrapped = Vec::new();
    for line in text.split('\n') {
        let mut current = String::new();
        for word in words(line) {
            if current.width() > indent && current.width() + word.trim_end().width() > width {
                wrapped.push(current.trim_end().to_owned());
                current = " ".repeat(indent);
            }
            current.push_str(word);
        }
        wrapped.push(current);
    }
    wrapped.join("\n")
}

/// Splits a line after each blank outside commands. A command is in backticks, or begins with a program's name and
/// extends to the end of the line.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let mut rest = line;
    std::iter::from_fn(move || {
        let ends_word = |letter| {
            is_quoted ^= letter == '`';
            letter == ' ' && !is_quoted
        };
        let blank = rest.find(ends_word).filter(|&blank| !is_program(&rest[..blank]));
        let word;
        (word, rest) = rest.split_at(blank.map_or(rest.len(), |blank| blank + 1));
        Some(word).filter(|word| !word.is_empty())
    })
}

fn is_program(word: &str) -> bool {
    word == "export" || word.rsplit('/').next() == Some("eggsctl")
}

/// Lines of a label and a value, with the values aligned.
#[derive(Debug, Default)]
pub struct Facts(Vec<(&'static str, String)>);

impl Facts {
    /// Adds a line. With an empty label, it belongs to the previous label.
    pub fn add(&mut self, label: &'static str, value: impl ToString) {
        self.0.push((label, value.to_string()));
    }

    pub fn text(&self, width: Option<usize>) -> String {
        let indent = self.0.iter().map(|(label, _)| label.len() + GAP).max().unwrap_or(0);
        let line = |(label, value): &(&str, String)| wrap(&format!("{label:indent$}{value}"), width, indent);
        self.0.iter().map(line).collect::<Vec<_>>().join("\n")
    }
}

/// Arranges names in as many columns as fit, to be read downwards as in `ls`. Each name comes with its
/// width, which does not include its colours. Returns the lines.
pub fn columns(names: &[(String, usize)], width: usize) -> Vec<String> {
    let widths =
        |rows| names.chunks(rows).map(|column| column.iter().map(|name| name.1).max().unwrap_or(0) + GAP);
    let fits = |&rows: &usize| widths(rows).sum::<usize>() <= width + GAP;
    // Even the shortest names need three columns of the terminal.
    let rows_min = (names.len() * (1 + GAP) / (width + GAP)).max(1);
    let rows = (rows_min..names.len()).find(fits).unwrap_or(names.len().max(1));
    let widths: Vec<usize> = widths(rows).collect();
    let line = |row| {
        let mut line = String::new();
        let mut padding = 0;
        for ((name, length), width) in names.iter().skip(row).step_by(rows).zip(&widths) {
            line.extend([&" ".repeat(padding), name.as_str()]);
            padding = width - length;
        }
        line
    };
    (0..rows.min(names.len())).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_wrap_at_words_but_not_within_commands() {
        let text =
            "eggsctl: ls: one two three `eggsctl purge /a --yes` four, or run: eggsctl login --shuckle a:1";
        assert_eq!(
            wrap(text, Some(20), 2),
            "eggsctl: ls: one two\n  three\n  `eggsctl purge /a --yes`\n  four, or run:\n  eggsctl login --shuckle a:1"
        );
        assert_eq!(wrap(text, None, 2), text);
        assert_eq!(wrap("写真 写真 写真", Some(9), 0), "写真 写真\n写真");
    }

    #[test]
    fn columns_are_read_downwards_and_fit_the_width() {
        let names = ["a", "bbbbbb", "c", "d", "eee"].map(|name| (name.to_owned(), name.len()));
        assert_eq!(columns(&names, 80), ["a  bbbbbb  c  d  eee"]);
        assert_eq!(columns(&names, 14), ["a       c  eee", "bbbbbb  d"]);
        assert_eq!(columns(&names, 1).len(), 5);
        assert_eq!(columns(&[], 80), [""; 0]);
    }
}
